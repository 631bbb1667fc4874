"""Remembers which value each asyncio task has assigned to a state key.

The tasks of one node or tool share its `State`, and ADK starts a `run_node` call only after they have all assigned
their values.

Two concurrent sagas both roll back if they read a key that may be meant for only one. That happens if the code changed
the value in place, assigned each item before it awaited any run, or gave both runs equal input.
"""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from google.adk.sessions.state import State

if TYPE_CHECKING:
    from collections.abc import Mapping


@dataclass(slots=True, eq=False)
class Assignment:
    """One assignment to a key of a `State`."""

    value: object
    newest: dict[str, Assignment] = field(repr=False)
    """The last assignment to each key of that `State`, by any task."""
    previous: Assignment | None = field(repr=False)
    """The one that its task had made or inherited before."""
    is_used: bool = False
    """Whether a sequence has started with it."""

    @property
    def replaces_unused(self) -> bool:
        """Whether its task has replaced a value with which no sequence had started."""
        return self.previous is not None and not self.previous.is_used and self.previous.value is not self.value

    def follows(self, other: Assignment) -> bool:
        """Return whether it is `other`, or its task had seen `other`."""
        seen: Assignment | None = self
        while seen is not None and seen is not other:
            seen = seen.previous
        return seen is other


_NEWEST = WeakKeyDictionary[State, dict[str, Assignment]]()
_IN_TASK: ContextVar[Mapping[str, Assignment] | None] = ContextVar("amends_adk_assignments", default=None)


def record_assignments(state: State, values: Mapping[str, object]) -> None:
    newest = _NEWEST.setdefault(state, {})
    in_task = dict(_IN_TASK.get() or {})
    for key, value in values.items():
        is_same_state = key in in_task and in_task[key].newest is newest
        previous = in_task[key] if is_same_state else None
        assignment = Assignment(value, newest, previous)
        in_task[key] = assignment
        newest[key] = assignment
    _IN_TASK.set(in_task)


def take_assignments(values: Mapping[str, object]) -> dict[str, Assignment]:
    """Return the assignments that the current task means by these current values, and mark them as used.

    That is the task's own assignment if a concurrent task has replaced it, and otherwise the newest one.
    """
    taken: dict[str, Assignment] = {}
    for key, in_task in (_IN_TASK.get() or {}).items():
        if key not in values:
            continue
        newest = in_task.newest[key]
        if values[key] is newest.value:
            taken[key] = newest if newest.follows(in_task) else in_task
            taken[key].is_used = True
    return taken
