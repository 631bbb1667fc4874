"""Finds the messages that a crash has left unsent in an app that ADK cannot resume.

Before a new order, their agents run on a copy of the session that lacks the later conversation, so only their stages
have an effect.
"""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING

from google.adk.agents.llm_agent import LlmAgent

from amends.adk._actions.stage import SagaStage
from amends.adk._internals import is_custom
from amends.adk._records.history import USER, descendants
from amends.adk._repairs.resume import state_change

if TYPE_CHECKING:
    from google.adk.agents.base_agent import BaseAgent
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event

_MEANS_TO_ACT = ("tools", "sub_agents", "code_executor")


def cannot_repeat(agents: list[BaseAgent]) -> str:
    """Return why a second run of the agents after an outcome could send something twice. Stages never do."""
    for agent in descendants(agents):
        callbacks = (name for name in type(agent).model_fields if name.endswith("_callback") and getattr(agent, name))
        can_act = isinstance(agent, LlmAgent) and any(getattr(agent, name) for name in _MEANS_TO_ACT)
        if can_act or any(callbacks) or is_custom(agent):
            return f"{agent.name} has tools, callbacks or code of its own, which could send something twice"
    return ""


def has_stage(agents: list[BaseAgent]) -> bool:
    return any(isinstance(descendant, SagaStage) for descendant in descendants(agents))


def earlier_context(ctx: InvocationContext, start: Event) -> InvocationContext:
    """Return the context of an earlier invocation, on a copy of the session that has no later conversation."""
    events = ctx.session.events
    last = max(number for number, event in enumerate(events) if event.invocation_id == start.invocation_id)
    end = last + 1
    copied_events = [*events[:end], *map(state_change, events[end:])]
    session = ctx.session.model_copy(update={"events": copied_events, "state": deepcopy(ctx.session.state)})
    messages = (event for event in events if event.invocation_id == start.invocation_id and event.author == USER)
    message = next(messages, start)
    return ctx.model_copy(
        update={"invocation_id": start.invocation_id, "session": session, "user_content": message.content}
    )


async def append_to_copy(ctx: InvocationContext, event: Event) -> None:
    """Do for the copy what the runner does for the session."""
    event = await ctx.plugin_manager.run_on_event_callback(invocation_context=ctx, event=event) or event
    if not event.partial:
        ctx.session.state.update(event.actions.state_delta)
        ctx.session.events.append(event)
