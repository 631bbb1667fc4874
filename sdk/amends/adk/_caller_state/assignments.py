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
        found: Assignment | None = self
        while found is not None and found is not other:
            found = found.previous
        return found is other


_NEWEST = WeakKeyDictionary[State, dict[str, Assignment]]()
_OWN: ContextVar[Mapping[str, Assignment] | None] = ContextVar("amends_adk_assignments", default=None)


def record_assignments(state: State, values: Mapping[str, object]) -> None:
    newest = _NEWEST.setdefault(state, {})
    own = dict(_OWN.get() or {})
    for key, value in values.items():
        previous = own[key] if key in own and own[key].newest is newest else None
        own[key] = newest[key] = Assignment(value, newest, previous)
    _OWN.set(own)


def take_assignments(values: Mapping[str, object]) -> dict[str, Assignment]:
    """Return the assignments that the current task means by these current values, and mark them as used.

    That is the task's own assignment if a concurrent task has replaced it, and otherwise the newest one.
    """
    taken: dict[str, Assignment] = {}
    for key, own in (_OWN.get() or {}).items():
        if key in values and values[key] is (newest := own.newest[key]).value:
            taken[key] = newest if newest.follows(own) else own
            taken[key].is_used = True
    return taken
