"""The state that the code above a sequence gives it. A saga keeps the values that it began with.

No event holds such a value if code has assigned it to `session.state`, or if a node has set it: ADK stores a node's
changes only when the node pauses or ends. A saga's first event therefore has a digest of each value. It has no values,
because they may be sensitive.
"""

from __future__ import annotations

from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, cast

from google.adk.agents.context import Context
from google.adk.events import Event, EventActions

from amends.adk._caller_state.assignments import Assignment, take_assignments
from amends.adk._internals import calling_tools, is_custom
from amends.adk._records.history import active_events, ancestors, is_parallel, is_within, writes
from amends.adk._records.keys import GIVEN
from amends.adk._records.outputs import UnknownValueError
from amends.adk._restarts.reruns import ADVICE
from amends.adk._restarts.turn_inputs import value_digest

if TYPE_CHECKING:
    from collections.abc import Generator, Mapping

    from google.adk.agents.base_agent import BaseAgent
    from google.adk.agents.invocation_context import InvocationContext


NODE: ContextVar[Context | None] = ContextVar("amends_adk_node", default=None)
"""The last sequence that this task has started as a node. ADK gives `_run_async_impl` no access to its context."""
CALLERS: ContextVar[tuple[Context, ...]] = ContextVar("amends_adk_callers", default=())
"""The nodes and tools whose `run_node` calls this task is in, innermost first."""


def current_caller() -> Context | None:
    return next(iter(CALLERS.get()), None)


@dataclass(slots=True, eq=False)
class _Call:
    """A running sequence that is a node."""

    node: Context
    digest: str
    """Covers its name and its `node_input`."""
    given: Given | None = None
    siblings: list[_Call] = field(default_factory=list["_Call"])
    """The calls that the same parent has run at the same time."""


def _shared(ctx: InvocationContext) -> dict[str, Any]:
    """Return the lists that all sequences in this call of the runner share."""
    return ctx.agent_states.setdefault("amends:given", {})


def _calls(node: Context) -> list[_Call]:
    return cast("list[_Call]", _shared(node.get_invocation_context()).setdefault("calls", []))


@contextmanager
def running_node(node: Context, name: str, node_input: object) -> Generator[None]:
    """Note a node's run, and the runs beside it."""
    NODE.set(node)
    call = _Call(node, value_digest([name, node_input]))
    calls = _calls(node)
    for other in calls:
        if other.node.parent_ctx is node.parent_ctx:
            other.siblings.append(call)
            call.siblings.append(other)
    calls.append(call)
    try:
        yield
    finally:
        calls.remove(call)


def node_of(ctx: InvocationContext) -> Context | None:
    """Return the context of a sequence that is itself a node."""
    node = NODE.get()
    is_own = node is not None and node.session is ctx.session and node.node_path == ctx.node_path
    return node if is_own else None


def nodes_above(ctx: InvocationContext) -> list[Context]:
    """Return the nodes and tools above a sequence that is itself a node, innermost first."""
    parents = list["Context"]()
    node = node_of(ctx)
    while node and node.parent_ctx:
        node = node.parent_ctx
        parents.append(node)
    return parents


def _outer_events(ctx: InvocationContext) -> list[Event]:
    """Return the events that wrote an `AgentTool`'s copy of the state. Its callers' invocations count as its own."""
    earlier = list[Event]()
    current = list[Event]()
    for tool in calling_tools(ctx):
        changes = (event for event in active_events(tool.session.events) if event.actions.state_delta)
        for event in changes:
            if event.invocation_id == tool.invocation_id:
                current.append(event)
            else:
                earlier.append(event)
        pending = EventActions(state_delta={**tool.actions.state_delta})
        current.append(Event(author=tool.agent_name, actions=pending))
    adopted = [event.model_copy(update={"invocation_id": ctx.invocation_id}) for event in current]
    return [*earlier, *adopted]


def shown_results(ctx: InvocationContext) -> list[dict[str, Any]]:
    """Return the results of ended sagas that this call of the runner has put back into the state."""
    return cast("list[dict[str, Any]]", _shared(ctx).setdefault("shown", []))


def note_assigned(values: Mapping[str, object]) -> None:
    """Tell the running sagas that code outside them has assigned these values, perhaps for another saga."""
    if caller := current_caller():
        shared = caller.get_invocation_context().agent_states.get("amends:given", {})
        for entry in shared.get("entries", ()):
            entry.assigned.append(values)


def _givers(ctx: InvocationContext) -> list[Context]:
    """Return the nodes and tools above a sequence, unless a custom agent below them may have assigned other values."""
    if node_of(ctx) or any(map(is_custom, ancestors(cast("BaseAgent", ctx.agent)))):
        return nodes_above(ctx)
    callers = list["Context"]()
    caller = current_caller()
    while caller and caller.session is ctx.session:
        callers.append(caller)
        caller = caller.parent_ctx
    return callers


def _pending_above(node: InvocationContext, parents: list[Context]) -> dict[str, Any]:
    """Return what the nodes and tools above a node have set. A parallel node may have replaced it in the session."""
    pending = dict[str, Any]()
    for parent in parents:
        for key, value in parent.actions.state_delta.items():
            last = last_change(node.session.events, key)
            is_replaced = (  # by a node that this parent has run since
                last is not None
                and is_within(last.node_info.path, parent.node_path, "/")
                and last.node_info.path != parent.node_path
                and not is_parallel(last.branch, node.branch)
                and _holds(last, key, node.session.state.get(key))
            )
            if not is_replaced:
                pending.setdefault(key, value)
    return pending


class Given:
    """The state when a run entered the sequence.

    Attributes:
        digests: The digest of each value.
        assignments: The assignments behind the values that a node, a tool or a callback has set.
        outer: Inside an `AgentTool`, the events that wrote the state in the sessions of its callers.
        replaced: The keys in which a restarted custom agent may have given an open saga another item.
    """

    def __init__(self, ctx: InvocationContext) -> None:
        self._ctx = ctx
        self._entry_state = dict(ctx.session.state)
        self._parents = _givers(ctx)
        node = node_of(ctx)
        self._pending = _pending_above(ctx, self._parents)
        self._call: _Call | None = None
        if node:
            self._call = next((call for call in _calls(node) if call.node is node), None)
        self._values = {**self._entry_state, **self._of_own_branch(), **self._pending}
        self.assignments: dict[str, Assignment] = take_assignments(self._values)
        for key, assignment in self.assignments.items():
            if assignment is not assignment.newest[key]:  # A concurrent task has replaced it.
                self._pending[key] = assignment.value
        self._values |= self._pending
        self.replaced = set[str]()
        if self._call:
            self._call.given = self._call.given or self
        self.digests = {key: value_digest(value) for key, value in self._values.items()}
        self.outer = _outer_events(ctx)
        self._unstored = self._find_unstored()
        self._later: list[Given] = []
        """The entries of sequences on parallel branches or in other nodes since this one."""
        self.assigned: list[Mapping[str, object]] = []
        """What nodes and tools have assigned since this entry."""
        entries: list[Given] = _shared(ctx).setdefault("entries", [])
        for entry in entries:
            other = entry._ctx  # noqa: SLF001 - same class
            if is_parallel(other.branch, ctx.branch) or other.node_path != ctx.node_path:
                entry._later.append(self)  # noqa: SLF001 - same class
        if ctx.branch or ctx.node_path:
            entries.append(self)

    def _find_unstored(self) -> set[str]:
        """Return the keys whose value is pending, or is not that of the key's last event."""
        events = (*self.outer, *self._ctx.session.events)
        last_changes = {key: event for event in events for key in event.actions.state_delta}
        unstored = set[str]()
        for key, value in self._values.items():
            if key in self._pending:
                unstored.add(key)
            elif not key.startswith(("user:", "app:")):
                is_stored = key in last_changes and _holds(last_changes[key], key, value)
                if not is_stored:
                    unstored.add(key)
        return unstored

    def _of_own_branch(self) -> dict[str, Any]:
        """Return the values from this branch that a parallel branch has replaced."""
        ctx = self._ctx
        state = self._ctx.session.state
        writers = dict[str, "Event"]()  # The last event on this branch that changed each key.
        replaced = dict[str, Any]()
        events = (event for event in ctx.session.events if event.invocation_id == ctx.invocation_id)
        for event in events:
            for key in event.actions.state_delta:
                writer = writers.get(key)
                if not is_parallel(event.branch, ctx.branch):
                    writers[key] = event
                    replaced.pop(key, None)
                elif writer and is_parallel(event.branch, writer.branch) and _holds(event, key, state.get(key)):
                    replaced[key] = writer.actions.state_delta[key]
        return replaced

    def record(self, *, has_caller: bool) -> dict[str, Any]:
        """Return the `GIVEN` metadata for a saga that begins now. Only a caller can give a `temp:` key to one saga."""
        keys = {key for key in self._values if has_caller or key in self._pending or not key.startswith("temp:")}
        digests = {key: self.digests[key] for key in sorted(keys)}
        record = {"digests": digests, "unstored": sorted(self._unstored & keys), "pending": sorted(self._pending)}
        lists = [key for key in digests if has_caller and isinstance(self._values[key], list)]
        return {**record, "sizes": {key: len(self._values[key]) for key in lists}}

    def _recorded(self, start: Event) -> dict[str, Any]:
        """Return a saga's `GIVEN` metadata. An earlier release recorded none, so its sagas get this run's values."""
        return cast("dict[str, Any]", (start.custom_metadata or {}).get(GIVEN) or self.record(has_caller=False))

    def value(self, key: str) -> object:
        return self._values.get(key)

    def is_assigned(self, key: str) -> bool:
        """Return whether a node or a tool has set a key for this run."""
        return key in self._pending

    def is_stored(self, key: str) -> bool:
        """Return whether this run was given the value of a key's last event."""
        return key not in self._unstored

    def size_at(self, start: Event, key: str) -> int:
        """Return the length of a list when a saga began, or 0."""
        return int(self._recorded(start).get("sizes", {}).get(key, 0))

    def is_pending(self, start: Event, key: str) -> bool:
        """Return whether a node or a tool had set a key for this saga."""
        return key in self._recorded(start)["pending"]

    def is_unstored(self, start: Event, key: str) -> bool:
        """Return whether the saga began with a value that is not that of the key's last event."""
        return key in self._recorded(start)["unstored"]

    def has_changed(self, start: Event, key: str) -> bool:
        """Return whether this run was given another value than the saga began with."""
        return key in self.digests and self._recorded(start)["digests"].get(key) != self.digests[key]

    def has_stepped(self, start: Event, key: str, limit: int) -> bool:
        """Return whether an integer or a list's length has moved by 1 to `limit` since a saga began."""
        value = self._values.get(key)
        began = self._recorded(start)["digests"].get(key)
        if isinstance(value, list):
            size = len(cast("list[object]", value))
            return 0 < abs(size - self.size_at(start, key)) <= limit
        if type(value) is not int:
            return False
        if began is None:  # A loop counts from 0 or 1.
            return 0 < value <= limit + 1
        return any(value_digest(value + step) == began for step in range(-limit, limit + 1) if step)

    def at_start(self, start: Event, key: str) -> Any:
        """Return the value with which a saga began, from this run or from any event.

        Raises:
            UnknownValueError: Neither has the value.
        """
        wanted = self._recorded(start)["digests"][key]
        events = self._ctx.session.events
        if self.digests.get(key) == wanted:
            return self._values[key]
        changes = [event for event in events if key in event.actions.state_delta]
        for change in reversed(changes):
            value = change.actions.state_delta[key]
            if value_digest(value) == wanted:
                return value
        only_others_wrote = changes and all(change.invocation_id != start.invocation_id for change in changes)
        if only_others_wrote and key not in self._unstored:
            raise UnknownValueError(key, "a later invocation has replaced its initial value")
        raise UnknownValueError(
            key,
            "the saga began with another value, which no event has stored: "
            "set the same value after a restart, or store it with an event's state_delta",
        )

    def is_from_queue(self, start: Event, keys: set[str], *, is_open: bool) -> bool:
        """Return whether these keys now hold a later item of a list that has become shorter since a saga began."""
        began = self._recorded(start)["digests"]
        now = self.digests
        for name in began:
            if not (isinstance(self._values.get(name), list) and self.has_changed(start, name)):
                continue
            queue = [value_digest(item) for item in self._list_at_start(start, name, keys)]
            rest = [value_digest(item) for item in self._values[name]]
            item_keys = [key for key in keys if began.get(key) in queue]
            if is_open and not item_keys:  # The saga's item may have left the list before it began.
                item_keys = [key for key in keys if key in began and now[key] in queue]
            is_later = (now[key] in rest or (now[key] in queue and now[key] != began[key]) for key in item_keys)
            if item_keys and len(queue) > len(rest) and all(is_later):
                return True
        return False

    def _list_at_start(self, start: Event, name: str, keys: set[str]) -> list[object]:
        """Return an earlier list. No event has the initial state, but the list may have lost only that saga's item."""
        began = self._recorded(start)["digests"]
        rest = self._values[name]
        for key in [name, *sorted(keys & began.keys())]:
            with suppress(UnknownValueError):
                value = self.at_start(start, key)
                # The value is either the list itself, or an item that has left its front or its end.
                candidates = [value] if key == name else [[value, *rest], [*rest, value]]
                for candidate in candidates:
                    if isinstance(candidate, list):
                        queue = cast("list[object]", candidate)
                        if value_digest(queue) == began[name]:
                            return queue
        return []

    def check_own(self, key: str) -> None:
        """Raise `UnknownValueError` if the parent may have set a key for another saga."""
        if key in self.replaced:
            raise UnknownValueError(key, f"the agent above the sequence started again with another value: {ADVICE}")
        call = self._call
        assignment = self.assignments.get(key)
        if not (call and call.node.parent_ctx and key in call.node.parent_ctx.actions.state_delta):
            return
        # The parent may have changed the value in place, or have set each item before it awaited any run.
        is_unclear = assignment is None or assignment.replaces_unused
        for sibling in call.siblings:
            other = sibling.given
            if other is None:
                continue
            is_shared = other.assignments.get(key) is assignment and other.digests.get(key) == self.digests.get(key)
            is_twin = sibling.digest == call.digest and other.assignments == self.assignments
            if is_shared and (is_unclear or is_twin):
                raise UnknownValueError(
                    key,
                    "two sagas that run at the same time share a value that may be meant for one of them: "
                    "assign the key in the task that calls run_node",
                )

    def own_value(self, key: str, events: list[Event]) -> object:
        """Return the session's value, unless another run has replaced that of the saga with these events."""
        value = self._ctx.session.state.get(key)
        in_saga = last_change(events, key)
        if in_saga is None and not any(writes(event, key) for event in events) and self.is_pending(events[0], key):
            self.check_own(key)
            is_foreign = self.is_outside(key, value) or (key in self._entry_state and self._entry_state[key] is value)
            return self._values.get(key) if is_foreign else value
        last = last_change(self._ctx.session.events, key)
        if in_saga and last:
            is_foreign = self.is_outside(key, value) or (last is not in_saga and _holds(last, key, value))
            if is_foreign:
                return in_saga.actions.state_delta[key]
        return value

    def is_outside(self, key: str, value: object) -> bool:
        """Return whether the session has a value only because code outside the sequence has assigned it."""
        if any(snapshot.has_unstored(key, value) for snapshot in (self, *self._later)):
            return True
        pending = (parent.actions.state_delta for parent in self._parents)
        assigned = (*self.assigned, *pending, *shown_results(self._ctx))
        if any(key in values and values[key] is value for values in assigned):
            return True
        events = (event for event in self._ctx.session.events if event.invocation_id == self._ctx.invocation_id)
        # A parallel sequence restores its own values when it resumes.
        return any(is_parallel(event.branch, self._ctx.branch) and _holds(event, key, value) for event in events)

    def has_unstored(self, key: str, value: object) -> bool:
        return key in self._unstored and self._values[key] is value

    def is_unchanged(self, key: str) -> bool:
        """Return whether the session still has the value that it had when this run entered the sequence."""
        return self._ctx.session.state.get(key) is self._entry_state.get(key)


def last_change(events: list[Event], key: str) -> Event | None:
    return next((event for event in reversed(events) if key in event.actions.state_delta), None)


def _holds(event: Event, key: str, value: object) -> bool:
    """Return whether an event sets a key to this value or to an equal one."""
    changes = event.actions.state_delta
    return key in changes and (changes[key] is value or value_digest(changes[key]) == value_digest(value))
