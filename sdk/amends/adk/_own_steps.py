"""Records which steps of the user's own code, requested through `current_saga()`, belong to finished work.

Their names do not say who requested them. So the event that completes a tool call, a callback or a part of a custom
agent lists them. A resumed run keeps the listed steps, unless `Restarts` finds that an agent has replaced one. It must
request the others again, or its commit rolls back.
"""

from __future__ import annotations

from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any

from google.adk.agents.llm_agent import LlmAgent

from amends.adk._history import OWN_STEPS, ancestors
from amends.adk._restarts import AGENT_STATE, is_custom
from amends.adk._run import DELEGATE
from amends.adk._steps import call_of
from amends.adk._watched_dict import WatchedDict
from amends.errors import AmendsError

if TYPE_CHECKING:
    from google.adk.agents.base_agent import BaseAgent
    from google.adk.events import Event, EventActions

    from amends.adk._run import Run

_OWNER: ContextVar[tuple[BaseAgent | None, EventActions | None]] = ContextVar("amends_adk_owner", default=(None, None))
"""The agent whose own code or `before_agent_callback` is running, or the actions of an `after_agent_callback`."""
_CHOOSERS: ContextVar[tuple[str, ...]] = ContextVar("amends_adk_choosers", default=())
"""The custom agents around the running code. Inside a tool call, those around the call."""


def agent_started(agent: BaseAgent) -> None:
    _OWNER.set((agent, None))
    _set_choosers([agent, *ancestors(agent)])


def model_called() -> None:
    _OWNER.set((None, None))


def agent_ended(agent: BaseAgent, actions: EventActions) -> None:
    parent = next(iter(ancestors(agent)), None)
    _set_choosers([*ancestors(agent)])
    if agent.after_agent_callback:
        _OWNER.set((None, actions))
    else:
        _OWNER.set((None if isinstance(parent, LlmAgent) else parent, None))


def _set_choosers(agents: list[BaseAgent]) -> None:
    if DELEGATE.get() is None:
        _CHOOSERS.set(tuple(each.name for each in agents if is_custom(each)))


def step_requested(run: Run, name: str) -> None:
    """Refuse a new step of an agent that has started again and may have chosen differently."""
    owner = None if DELEGATE.get() else _OWNER.get()[0]
    if reason := run.restarts.request(name, {*_CHOOSERS.get(), owner.name if owner else ""}):
        run.failure = run.failure or reason
        raise AmendsError(reason)


def watch_state(run: Run) -> None:
    """Tell `Restarts` which keys of the session's state the code of a restarted agent reads."""
    if run.restarts.has_skipped:
        run.ctx.session.state = WatchedDict(run.ctx.session.state, partial(_key_read, run))


def watched_agent_states(run: Run, states: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    def on_read(name: str) -> None:
        if (owner := _OWNER.get()[0]) and owner.name == name:
            _key_read(run, AGENT_STATE)

    return WatchedDict(states, on_read) if run.restarts.has_skipped else states


def _key_read(run: Run, key: str) -> None:
    if DELEGATE.get() is None and (owner := _OWNER.get()[0]):
        run.restarts.read(owner.name, key)


def step_claimed(run: Run, name: str) -> None:
    """Note a step whose outcome the running code has received."""
    run.restarts.keep(name)
    if call_of(name) or not run.ctx.is_resumable:
        return
    agent, actions = _OWNER.get()
    if delegate := DELEGATE.get():
        actions = delegate.actions
    else:
        run.unrecorded[name] = agent
    if actions is not None:
        _add(actions, name, None)


def record_steps(run: Run, event: Event) -> None:
    """List the steps that this event completes. A custom agent completes them with a change of state."""
    run.restarts.observe(event)
    actions = event.actions
    is_checkpoint = actions.agent_state is not None or bool(actions.end_of_agent)
    has_progress = is_checkpoint or bool(actions.state_delta)
    for name, agent in [] if event.partial else list(run.unrecorded.items()):
        if (
            agent is None
            or isinstance(agent, LlmAgent)
            or (event.author == agent.name and has_progress)
            or (is_checkpoint and any(each.name == event.author for each in ancestors(agent)))
        ):
            _add(actions, name, agent)
            del run.unrecorded[name]


def recorded_steps(run: Run) -> set[str]:
    return {name for each in run.history.events() for name in each.actions.state_delta.get(OWN_STEPS, ())}


def _add(actions: EventActions, name: str, owner: BaseAgent | None) -> None:
    actions.state_delta[OWN_STEPS] = {**actions.state_delta.get(OWN_STEPS, {}), name: owner.name if owner else ""}
