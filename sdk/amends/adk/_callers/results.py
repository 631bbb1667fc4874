"""Shows the code above a sequence the status and the outputs of the saga that it has just awaited.

The session has those of the newest saga. That is another one if sagas run concurrently, or if restarted code returns to
an earlier saga. `watch_node` also raises if ADK has skipped a saga that a tool asks for.
"""

from __future__ import annotations

from collections import Counter
from contextvars import ContextVar
from itertools import dropwhile
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from google.adk.agents.base_agent import BaseAgent
from google.adk.agents.context import Context
from google.adk.workflow import Workflow

from amends.adk._caller_state.snapshot import CALLERS, current_caller, shown_results
from amends.adk._internals import ID_SEPARATOR
from amends.adk._records.history import is_sequence, is_within
from amends.adk._run import CURRENT
from amends.adk._stale_input import output_keys
from amends.errors import AmendsError
from amends.results import Committed, Compensated, CompensationFailed

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event

Outcome = Committed[None] | Compensated | CompensationFailed
STATUSES = {Committed: "committed", Compensated: "compensated", CompensationFailed: "compensation_failed"}
RESULT_KEYS = ("saga_id", "saga_status", "saga_reason", "saga_unproven")

_RUNS = WeakKeyDictionary[Context, Counter[str]]()
_REPORTED: ContextVar[list[tuple[str, dict[str, Any]]]] = ContextVar("amends_adk_reported")
"""The name and the results of each sequence that has ended below the innermost `run_node` call."""


def outcome_state(outcome: Outcome, reason: str) -> dict[str, Any]:
    return {
        "saga_id": outcome.saga_id,
        "saga_status": STATUSES[type(outcome)],
        "saga_reason": reason,
        "saga_unproven": not isinstance(outcome, CompensationFailed) and outcome.unproven,
        "saga_abort": None,
    }


def results_in(node: object, events: Iterable[Event]) -> dict[str, Any]:
    """Return the status and the outputs that a node's events have stored."""
    agents = [node, *getattr(node, "after_commit", ()), *getattr(node, "after_rollback", ())]
    outputs = output_keys(agent for agent in agents if isinstance(agent, BaseAgent))
    keys = {*RESULT_KEYS, "saga_after_error", *outputs}
    return {key: value for event in events for key, value in event.actions.state_delta.items() if key in keys}


def show_results(ctx: InvocationContext, name: str, results: dict[str, Any]) -> None:
    """Put a saga's results into this run's copy of the state, now and when the enclosing `run_node` returns."""
    if "saga_status" not in results:
        return
    _show(ctx, {"saga_after_error": None} | results)
    caller = current_caller()
    if caller and caller.session is ctx.session:  # A node can start a runner of its own.
        _REPORTED.get().append((name, results))


def _show(ctx: InvocationContext, values: dict[str, Any]) -> None:
    changes = {key: value for key, value in values.items() if ctx.session.state.get(key) is not value}
    ctx.session.state.update(changes)
    shown_results(ctx).append(changes)


def _show_skipped(caller: Context, node: object, name: str, events: list[Event]) -> None:
    """Show the results of a skipped node's saga, and the node's changes to the results that were shown before."""
    ctx = caller.get_invocation_context()
    if _has_saga(events):
        show_results(ctx, name, results_in(node, events))
    changes = {key: value for event in events for key, value in event.actions.state_delta.items()}
    changed_results: dict[str, Any] = {}
    for shown in shown_results(ctx):
        for key in shown.keys() & changes.keys():
            changed_results[key] = changes[key]
    if changed_results:
        _show(ctx, changed_results)


def _has_saga(events: list[Event]) -> bool:
    return any({"saga_id", "saga_status", "saga_reason"} <= event.actions.state_delta.keys() for event in events)


def _events_at(caller: Context, name: str, run_id: object) -> list[Event]:
    """Return this invocation's events at and below one run of a node that the caller has started."""
    path = f"{caller.node_path}/{name}{ID_SEPARATOR}{run_id}"
    events = (event for event in caller.session.events if event.invocation_id == caller.invocation_id)
    return [event for event in events if is_within(event.node_info.path, path, "/")]


def _count_run(caller: Context, name: str) -> int:
    runs = _RUNS.setdefault(caller, Counter())
    runs[name] += 1
    return runs[name]


def _calling_tool(caller: Context) -> Context | None:
    """Return the tool that is this caller, or has started it through function nodes."""
    while not caller.function_call_id and caller.parent_ctx and not isinstance(caller.node, Workflow | BaseAgent):
        caller = caller.parent_ctx
    return caller if caller.function_call_id else None


def _used_by_tool(caller: Context, node: object, name: str) -> list[Event]:
    """Return the events that an earlier run of a tool has left at this run's path, if they include a saga.

    ADK gives all of a tool's runs one path. A sequence that the tool runs itself has a branch from `on_call_branch`.
    """
    tool = _calling_tool(caller)
    if tool is None or (is_sequence(node) and tool is caller):
        return []
    is_repeat = _count_run(tool, f"{caller.node_path}/{name}") > 1
    events = _events_at(caller, name, 1)
    is_workflow_in_saga = CURRENT.get() and events and isinstance(node, Workflow)
    if not (_has_saga(events) or is_workflow_in_saga):
        return []
    later = dropwhile(lambda event: event.id != events[-1].id, caller.session.events)
    agent_events = (event for event in later if event.author == tool.agent_name)
    answered = {response.id for event in agent_events for response in event.get_function_responses()}
    # A call that has asked for a confirmation has a response too, and ADK replays it.
    is_replayed = tool.tool_confirmation and tool.function_call_id in answered
    is_new_call = answered and not is_replayed
    return events if is_repeat or is_new_call else []


def _check_ran(caller: Context, name: str, used: list[Event]) -> None:
    """Raise `AmendsError` if a node has stored nothing but its end, because ADK took its run for an earlier one."""
    if not used:
        return
    added = _events_at(caller, name, 1)[len(used) :]
    if not any(event.content or event.actions.state_delta or event.custom_metadata for event in added):
        raise AmendsError(
            f"ADK skipped the node {name}, because a tool has already run it in this invocation: "
            "let the tool run the SagaSequence itself, or give each run a run_id"
        )


async def watch_node(caller: Context, node: Any, run_id: object, run_node: Callable[[], Awaitable[Any]]) -> Any:
    """Wrap a call of `Context.run_node`. This changes nothing for a node without a saga."""
    name = str(getattr(node, "name", getattr(node, "__name__", "")))
    used = [] if run_id else _used_by_tool(caller, node, name)
    if not run_id and not _calling_tool(caller) and caller.attempt_count == 1:
        run_id = _count_run(caller, name)  # ADK's number. A tool's nodes and those of a retry have others.
    callers_token = CALLERS.set((caller, *CALLERS.get()))
    reported: list[tuple[str, dict[str, Any]]] = []
    reported_token = _REPORTED.set(reported)
    try:
        output = await run_node()
    except BaseException as error:
        if not isinstance(error, Exception):  # The node has paused or was cancelled, so a later saga may be open.
            reported.clear()
        raise
    finally:
        CALLERS.reset(callers_token)
        _REPORTED.reset(reported_token)
        if reported:
            sequence, results = reported[-1]
            # A node around the sequence may have changed its outputs since.
            kept = {key: result for key, result in results.items() if sequence == name or key.startswith("saga_")}
            show_results(caller.get_invocation_context(), sequence, kept)
    _check_ran(caller, name, used)
    if run_id and "saga_status" in caller.session.state and not (reported or CURRENT.get()):
        _show_skipped(caller, node, name, _events_at(caller, name, run_id))
    return output
