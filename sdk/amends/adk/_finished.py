"""Finds the finished turns that ADK starts again by itself. Such a turn may not add a step, which would run twice.

ADK keeps no progress inside a node, so a resume or a retry starts the node's agents from the top. It also continues an
interrupted transfer by starting the target, even one that has ended, and asks a model again if a crash came between its
answer and its end.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from google.adk.agents.llm_agent import LlmAgent

from amends.adk._history import REMARKS, STEP, text_of
from amends.adk._resume import TRANSFER
from amends.adk._steps import call_digest, call_of

if TYPE_CHECKING:
    from google.adk.agents.context import Context
    from google.adk.events import Event

    from amends.adk._run import Run, Turn


def is_finished(run: Run, turn: Turn) -> bool:
    """Return whether a turn that starts in the sequence's session has already run to its end."""
    if turn.context.session is not run.ctx.session:
        return False
    if turn.context.node_path != (run.ctx.node_path or ""):
        return _has_ended_in_node(run, turn)
    is_target = isinstance(turn.agent.parent_agent, LlmAgent) and not isinstance(turn.agent, LlmAgent)
    return is_target and _has_ended_every_transfer(run, turn.agent.name)


def answered_steps(run: Run, context: Context) -> list[str]:
    """Return the steps that a model had called in its current turn before it gave its answer in an earlier run."""
    calls, remarks, has_answered = set[str](), set[str](), False
    own = (each for each in run.history.events() if (each.author, each.branch) == (context.agent_name, context.branch))
    for event in reversed(list(own) if run.ctx.is_resumable and context.session is run.ctx.session else []):
        if event.actions.end_of_agent:
            break
        if event.long_running_tool_ids:  # Its text may only have said that it waits.
            return []
        remarks.update((event.custom_metadata or {}).get(REMARKS, ()))
        is_answer = bool(text_of(event)) and not event.get_function_calls() and event.id not in remarks
        has_answered |= is_answer and event.id in run.restarts.loaded
        calls |= {call_digest(event.id, each.id) for each in event.get_function_calls() if has_answered}
    return [name for name in run.steps.inherited if call_of(name) in calls]


def _has_ended_in_node(run: Run, turn: Turn) -> bool:
    name, path = turn.agent.name, turn.context.node_path
    if isinstance(turn.agent, LlmAgent) and path.rpartition("/")[2].partition("@")[0] == name:
        return False  # ADK continues a model that is itself the node.
    events = [each for each in run.history.events() if each.node_info.path == path]
    failed = max((number for number, each in enumerate(events) if each.error_code), default=0)
    earlier = (each for number, each in enumerate(events) if number < failed or each.id in run.restarts.loaded)
    return any(_ends(each, name) for each in earlier)


def _has_ended_every_transfer(run: Run, agent: str) -> bool:
    """Compare counts, because a resume reorders the events."""
    events = run.history.events()
    transfers = {
        each.id
        for each in events
        if agent in (each.actions.transfer_to_agent, (each.custom_metadata or {}).get(TRANSFER))
    }
    return 0 < len(transfers) <= len({each.id for each in events if _ends(each, agent)} & run.restarts.loaded)


def _ends(event: Event, agent: str) -> bool:
    return event.author == agent and bool(event.actions.end_of_agent or STEP in (event.custom_metadata or {}))
