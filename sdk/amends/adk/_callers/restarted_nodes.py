"""Finds the work that a restarted node above a sequence has forgotten, so that its new calls repeat no order.

ADK starts a single-turn agent with an input event that it does not store. After a crash or on a retry, that event hides
the agent's earlier calls from its model. The retry of a function node runs its children again, under new paths.

If a crash or a pause interrupts a tool's call, ADK replays the call, and the saga continues. If a restarted node or
single-turn agent has forgotten its call, an equal new call gets the forgotten call's saga.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends.adk._caller_state.snapshot import CALLERS, nodes_above
from amends.adk._internals import is_under_call
from amends.adk._records.history import USER, Record, is_within, records, tool_calls

if TYPE_CHECKING:
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event


def hidden_events(ctx: InvocationContext) -> tuple[str, list[Event]]:
    """Return an id of the restarts of the agents above a context, and the events that their models no longer see."""
    events = [event for event in ctx.session.events if event.invocation_id in (ctx.invocation_id, "")]
    inputs = [event for event in events if event.author == USER and not event.invocation_id and event.node_info.path]
    restarts = ""
    hidden = list["Event"]()
    for given in inputs:
        if not _is_below(ctx.node_path, ctx.branch, given):
            continue
        place = (given.node_info.path, given.branch)
        inputs_here = [event for event in inputs if (event.node_info.path, event.branch) == place]
        is_shared = len(inputs_here) > 1
        if not is_shared and (earlier := _earlier_run(events, given)):
            restarts += given.id
            hidden += earlier
    return restarts, hidden


def _is_below(path: str | None, branch: str | None, given: Event) -> bool:
    return is_within(path, given.node_info.path, "/") and is_within(branch, given.branch)


def _earlier_run(events: list[Event], given: Event) -> list[Event]:
    """Return a node's events before its input. All of a tool's runs share a path, so a finished one is left out."""
    end = [event.id for event in events].index(given.id)
    path = given.node_info.path
    start = 0
    open_calls = (
        call.event for call in tool_calls(events[:end]) if not call.responded and call.event.branch == given.branch
    )
    calls_above = {event.id for event in open_calls if path.startswith(f"{event.node_info.path}/")}
    if calls_above:  # A tool runs the node. This run follows that tool's call, or the node's last final response.
        replies = (event for event in events if event.node_info.path == path and event.author != USER and event.content)
        bounds = calls_above | {event.id for event in replies if event.is_final_response() and not event.error_code}
        start = max(number for number, event in enumerate(events, 1) if event.id in bounds)
    return [event for event in events[start:end] if _is_below(event.node_info.path, event.branch, given)]


def failed_attempts(ctx: InvocationContext) -> dict[str, list[Event]]:
    """Return the events of the earlier attempts of each node that is being retried above a context, by its path."""
    nodes = [*nodes_above(ctx), *(caller for caller in CALLERS.get() if caller.session is ctx.session)]
    for node in nodes:  # The list grows.
        if node.parent_ctx and node.parent_ctx not in nodes:
            nodes.append(node.parent_ctx)
    events = [event for event in ctx.session.events if event.invocation_id == ctx.invocation_id]
    attempts = dict[str, list["Event"]]()
    retried_paths = (node.node_path for node in nodes if node.attempt_count > 1)
    for path in retried_paths:
        errors = (number for number, event in enumerate(events) if event.error_code and event.node_info.path == path)
        last_error = max(errors, default=0)
        attempts[path] = [event for event in events[:last_error] if is_within(event.node_info.path, path, "/")]
    return attempts


def forgotten_sagas(ctx: InvocationContext, name: str, *, is_called: bool) -> tuple[Record | None, list[Record]]:
    """Return the ended saga that a tool's equal call means again, or else the sagas that a new one may repeat."""
    restarts, hidden = hidden_events(ctx)
    if not hidden:
        return None, []
    events = [event for event in ctx.session.events if event.invocation_id == ctx.invocation_id]
    hidden_ids = {event.id for event in hidden}
    calls = tool_calls(events)
    current = next((call for call in reversed(calls) if is_under_call(ctx.branch, call.call.id)), None)
    if current is None or current.event.id in hidden_ids:  # ADK replays that call, which finds its sagas itself.
        return None, []
    passed = ctx.agent_states.setdefault(f"amends:{name}:{restarts}", {})
    left = list["Record"]()
    hidden_calls = (call for call in calls if call.event.id in hidden_ids)
    for call in hidden_calls:
        sagas = [record for record in records(events, name) if is_under_call(record.start.branch, call.call.id)]
        is_equal = is_called and (call.call.name, call.call.args) == (current.call.name, current.call.args)
        if is_equal and len(sagas) == 1 and sagas[0].ended and sagas[0].saga_id not in passed:
            passed[sagas[0].saga_id] = True
            return sagas[0], []
        left += [saga for saga in sagas if saga.saga_id not in passed]
    return None, left
