"""Finds the finished turns that ADK starts again by itself. Such a turn may not add a step, which would run twice.

ADK keeps no progress inside a node, so a resume or a retry starts the node's agents from the top. It also continues an
interrupted transfer by starting the target, even one that has ended, and asks a model again if a crash came between its
answer and its end. In an app that is not resumable, a retry starts every agent again.
"""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING

from google.adk.agents.llm_agent import LlmAgent

from amends.adk._internals import is_call_branch, node_name
from amends.adk._records.history import USER, is_within, text_of, tool_calls
from amends.adk._records.keys import REMARKS, STEP, TRANSFER
from amends.adk._records.steps import Request, call_digest, call_of
from amends.adk._run import DELEGATE, Run, Turn
from amends.errors import AmendsError

if TYPE_CHECKING:
    from google.adk.agents.context import Context
    from google.adk.events import Event


def is_finished(run: Run, turn: Turn) -> bool:
    """Return whether a turn that starts in the sequence's session has already run to its end."""
    if turn.context.session is not run.ctx.session:
        return False
    if turn.context.node_path != (run.ctx.node_path or ""):
        return _has_ended_in_node(run, turn)
    is_target = isinstance(turn.agent.parent_agent, LlmAgent) and not isinstance(turn.agent, LlmAgent)
    return is_target and _has_ended_every_transfer(run, turn.agent.name)


def answered_events(run: Run, context: Context) -> list[Event]:
    """Return the events of a model's current turn that came before its answer in an earlier run."""
    name = context.agent_name
    turn = run.turn_of(context)
    is_task = turn is not None and getattr(turn.agent, "mode", None) == "task"  # Its texts ask the user.
    if is_task or not run.ctx.is_resumable or context.session is not run.ctx.session:
        return []
    events = [
        event for event in run.history.events() if event.author == USER or is_within(event.branch, context.branch)
    ]
    positions = [
        number for number, event in enumerate(events) if event.author == name and event.branch == context.branch
    ]
    if not is_call_branch(context.branch):  # A sub-agent has a branch for each call, with one turn.
        since_end = takewhile(lambda number: not events[number].actions.end_of_agent, reversed(positions))
        positions = sorted(since_end)
    remarks = set[str]()
    for number in positions:
        remarks.update((events[number].custom_metadata or {}).get(REMARKS, ()))
    for number in reversed(positions):
        event = events[number]
        before = events[positions[0] : number]
        is_earlier_text = event.id in run.restarts.loaded and text_of(event) and not event.get_function_calls()
        is_answer = is_earlier_text and event.id not in remarks
        if is_answer and not any(call.is_open or call.is_unused for call in tool_calls(before)):
            return before
    return []


def check_repeat(run: Run, request: Request) -> None:
    """Refuse a repeatable effect that a model may be requesting only because ADK has asked it again.

    Raises:
        AmendsError: A step of an earlier run has an equal request.
    """
    delegate = DELEGATE.get()
    if not delegate or not request.repeatable:
        return
    if request.action.options.get("read_only") or run.steps.step_of(request):
        return
    calls = {call_digest(event.id, call.id) for event in delegate.answered for call in event.get_function_calls()}
    staged = {(event.custom_metadata or {}).get(STEP) for event in delegate.answered}
    steps = [
        name for name in run.steps.inherited if not run.ctx.is_resumable or call_of(name) in calls or name in staged
    ]
    if step := run.steps.find_equal(request, steps) or run.steps.find_as_written(request, steps):
        cause = "asked a model again after its answer" if run.ctx.is_resumable else "started the invocation again"
        advice = "" if run.ctx.is_resumable else ": make the app resumable"
        raise AmendsError(f"ADK {cause}, and {request.agent} repeats the request of step {step}{advice}")


def _has_ended_in_node(run: Run, turn: Turn) -> bool:
    name = turn.agent.name
    path = turn.context.node_path
    if isinstance(turn.agent, LlmAgent) and node_name(path) == name:
        return False  # ADK continues a model that is itself the node.
    events = [event for event in run.history.events() if event.node_info.path == path]
    last_error = max((number for number, event in enumerate(events) if event.error_code), default=0)
    earlier = (event for number, event in enumerate(events) if number < last_error or event.id in run.restarts.loaded)
    return any(_ends(event, name) for event in earlier)


def _has_ended_every_transfer(run: Run, agent: str) -> bool:
    """Compare counts, because a resume reorders the events."""
    events = run.history.events()
    transfers = {
        event.id
        for event in events
        if agent in (event.actions.transfer_to_agent, (event.custom_metadata or {}).get(TRANSFER))
    }
    if not transfers:
        return False
    earlier_ends = {event.id for event in events if _ends(event, agent)} & run.restarts.loaded
    return len(transfers) <= len(earlier_ends)


def _ends(event: Event, agent: str) -> bool:
    is_step = STEP in (event.custom_metadata or {})
    return event.author == agent and bool(event.actions.end_of_agent or is_step)
