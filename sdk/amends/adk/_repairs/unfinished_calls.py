"""Checks that each call of a model has a result, in the sequence's session and in those that tools start."""

from __future__ import annotations

from typing import TYPE_CHECKING

from google.adk.agents.llm_agent import LlmAgent

from amends.adk._records.history import ToolCall, tool_calls

if TYPE_CHECKING:
    from collections.abc import Container, Sequence

    from google.adk.events import Event

    from amends.adk._run import Run, Turn


def unfinished_call(
    events: Sequence[Event], calls: Sequence[ToolCall], raised: Container[tuple[str, str | None]]
) -> str:
    """Return a reason if one of these calls has no result, although its agent has ended. For `raised`, see `Run`."""
    # A custom agent has caught the exception. ADK then drops the results of the calls beside it too.
    handled = {each.event.id for each in calls if (each.event.author, each.call.id) in raised and not each.responded}
    # A failed attempt leaves its calls to a retry. A resume reorders the events, so their times show the attempt.
    failed_at = {_node(each): each.timestamp for each in events if each.error_code}
    for each in calls:
        is_done = each.responded or each.event.timestamp <= failed_at.get(_node(each.event), -1)
        if each.event.id not in handled and (each.blocked or not is_done):
            return f"{each.event.author} ended before its call of {each.call.name} had a result"
    return ""


def _node(event: Event) -> tuple[str | None, str]:
    return event.branch, event.node_info.path


def unfinished_delegated_call(run: Run, turns: Sequence[Turn]) -> str:
    """Check the turns that a tool has run in other invocations. A crash loses them, so this cannot wait."""
    models = [each for each in turns if isinstance(each.agent, LlmAgent)]
    for invocation, session in {each.context.invocation_id: each.context.session for each in models}.items():
        events = [each for each in session.events if each.invocation_id == invocation]
        calls = [each for each in tool_calls(events) if any(one.agent.name == each.owner for one in models)]
        if reason := unfinished_call(events, calls, run.raised):
            return reason
    return ""
