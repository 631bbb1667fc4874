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
    handled = {call.event.id for call in calls if (call.event.author, call.call.id) in raised and not call.responded}
    # A failed attempt leaves its calls to a retry. A resume reorders the events, so their times show the attempt.
    failed_at = {_node(event): event.timestamp for event in events if event.error_code}
    for call in calls:
        is_done = call.responded or call.event.timestamp <= failed_at.get(_node(call.event), -1)
        if call.event.id not in handled and (call.blocked or not is_done):
            return f"{call.event.author} ended before its call of {call.call.name} had a result"
    return ""


def _node(event: Event) -> tuple[str | None, str]:
    return event.branch, event.node_info.path


def unfinished_delegated_call(run: Run, turns: Sequence[Turn]) -> str:
    """Check the turns that a tool has run in other invocations. A crash loses them, so this cannot wait."""
    model_turns = [turn for turn in turns if isinstance(turn.agent, LlmAgent)]
    sessions = {turn.context.invocation_id: turn.context.session for turn in model_turns}
    models = {turn.agent.name for turn in model_turns}
    for invocation, session in sessions.items():
        events = [event for event in session.events if event.invocation_id == invocation]
        calls = [call for call in tool_calls(events) if call.owner in models]
        if reason := unfinished_call(events, calls, run.raised):
            return reason
    return ""
