"""Records which steps of the user's own code, requested through `current_saga()`, belong to finished work.

Their names do not say who requested them. So the event that completes a tool call, a callback or a part of a custom
agent lists them. A resumed run keeps the listed steps. It must request the others again, or its commit rolls back.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING

from google.adk.agents.llm_agent import LlmAgent

from amends.adk._history import ancestors
from amends.adk._run import DELEGATE
from amends.adk._steps import call_of

if TYPE_CHECKING:
    from google.adk.agents.base_agent import BaseAgent
    from google.adk.events import Event, EventActions

    from amends.adk._run import Run

OWN_STEPS = "saga_own_steps"
"""A state key, because a state change is all that a tool can add to its event. ADK merges parallel calls' dicts."""
_OWNER: ContextVar[tuple[BaseAgent | None, EventActions | None]] = ContextVar("amends_adk_owner", default=(None, None))
"""The custom agent whose code is running, or the actions of a running `after_agent_callback`."""


def agent_started(agent: BaseAgent) -> None:
    _OWNER.set((None if isinstance(agent, LlmAgent) else agent, None))


def agent_ended(agent: BaseAgent, actions: EventActions) -> None:
    parent = next(iter(ancestors(agent)), None)
    if agent.after_agent_callback:
        _OWNER.set((None, actions))
    else:
        _OWNER.set((None if isinstance(parent, LlmAgent) else parent, None))


def step_claimed(run: Run, name: str) -> None:
    """Note a step whose outcome the running code has received."""
    if call_of(name) or not run.ctx.is_resumable:
        return
    agent, actions = _OWNER.get()
    if delegate := DELEGATE.get():
        actions = delegate.actions
    else:
        run.unrecorded[name] = agent
    if actions is not None:
        _add(actions, name)


def record_steps(run: Run, event: Event) -> None:
    """List the steps that this event completes. A custom agent starts again from its last change of state."""
    actions = event.actions
    is_checkpoint = actions.agent_state is not None or bool(actions.end_of_agent)
    has_progress = is_checkpoint or bool(actions.state_delta)
    for name, agent in [] if event.partial else list(run.unrecorded.items()):
        if (
            agent is None
            or (event.author == agent.name and has_progress)
            or (is_checkpoint and any(each.name == event.author for each in ancestors(agent)))
        ):
            _add(actions, name)
            del run.unrecorded[name]


def recorded_steps(run: Run) -> set[str]:
    return {name for each in run.history.events() for name in each.actions.state_delta.get(OWN_STEPS, ())}


def _add(actions: EventActions, name: str) -> None:
    actions.state_delta[OWN_STEPS] = {**actions.state_delta.get(OWN_STEPS, {}), name: True}
