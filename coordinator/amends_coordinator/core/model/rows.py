"""The intents and the dead letters of a saga, as immutable sequences that a decision updates without a full copy."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Generic, TypeAlias, TypeVar, cast, overload

from amends_coordinator.core.model.ids import DeadLetterId, StepName
from amends_coordinator.core.model.layered_map import LayeredMap
from amends_coordinator.core.model.states import PENDING, DeadLetterReason, Direction

if TYPE_CHECKING:
    from amends_coordinator.core.model.saga import DeadLetter, Intent

K = TypeVar("K")
V = TypeVar("V")

IntentKey: TypeAlias = tuple[StepName, Direction]

Route: TypeAlias = tuple[str, str, bool]
"""The participant and the service of a pending intent, and whether it is unsettled. An effect has no service."""


class Rows(Sequence[V], Generic[K, V]):
    """Rows in the order of their creation. They equal a tuple of the same rows."""

    __slots__ = ("by_key",)
    by_key: LayeredMap[K, V]

    def __iter__(self) -> Iterator[V]:
        return iter(self.by_key.values())

    def __reversed__(self) -> Iterator[V]:
        return reversed(tuple(self))

    def __len__(self) -> int:
        return self.by_key.size

    @overload
    def __getitem__(self, index: int) -> V: ...
    @overload
    def __getitem__(self, index: slice) -> tuple[V, ...]: ...
    def __getitem__(self, index: int | slice) -> V | tuple[V, ...]:
        """This visits every row. Use `by_key` to find one."""
        return tuple(self)[index]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Rows | tuple) and tuple(self) == tuple(cast("Sequence[object]", other))

    def __hash__(self) -> int:
        return hash(tuple(self))

    def __repr__(self) -> str:
        return repr(tuple(self))


class IndexedIntents(Rows[IntentKey, "Intent"]):
    """A saga's intents. Callers must not change the attributes.

    Attributes:
        pending: The keys of the pending intents, with their positions.
        routes: How many pending intents have each route.
        payload_bytes: The size of all requests and responses.
        cached_index: The `core.index.SagaIndex` that the last decision used, if any.
        unindexed: The keys that changed since that index, with the rows that it saw.
    """

    __slots__ = ("cached_index", "payload_bytes", "pending", "routes", "unindexed")

    def __init__(self) -> None:
        self.by_key = LayeredMap()
        self.pending: dict[IntentKey, int] = {}
        self.routes: dict[Route, int] = {}
        self.payload_bytes = 0
        self.cached_index: object = None
        self.unindexed: dict[IntentKey, Intent | None] = {}

    @staticmethod
    def of(intents: Sequence[Intent]) -> IndexedIntents:
        if type(intents) is IndexedIntents:
            return intents
        return _NO_INTENTS.updated({intent.key: intent for intent in intents}) if intents else _NO_INTENTS

    def updated(
        self,
        changed: dict[IntentKey, Intent],
        index: object = None,
        unindexed: dict[IntentKey, Intent | None] | None = None,
    ) -> IndexedIntents:
        """Return a copy with intents replaced or appended. Without an `index`, the cached one is kept."""
        result: IndexedIntents = object.__new__(IndexedIntents)
        by_key = result.by_key = self.by_key.updated(changed)
        find, pending, routes, size = self.by_key.find, self.pending, self.routes.copy(), self.payload_bytes
        for key, new in changed.items():
            old = find(key)
            size += len(new.request) + len(new.response or b"")
            if old is not None:
                size -= len(old.request) + len(old.response or b"")
                if old.state is PENDING:
                    route = old.participant, old.method.partition("/")[0], old.unsettled
                    routes[route] -= 1
                    if not routes[route]:
                        del routes[route]
            if is_pending := new.state is PENDING:
                route = new.participant, new.method.partition("/")[0], new.unsettled
                routes[route] = routes.get(route, 0) + 1
            if is_pending is not (key in pending):
                if pending is self.pending:
                    pending = pending.copy()
                if is_pending:
                    pending[key] = by_key.position(key)
                else:
                    del pending[key]
        if index is None and (index := self.cached_index) is not None:
            unindexed = {key: find(key) for key in changed if key not in self.unindexed} | self.unindexed
        result.pending, result.routes, result.payload_bytes = pending, routes, size
        result.cached_index, result.unindexed = index, {} if index is None else unindexed or {}
        return result


class IndexedDeadLetters(Rows[DeadLetterId, "DeadLetter"]):
    """A saga's dead letters. `reasons` includes those of closed ones."""

    __slots__ = ("_open", "open_count", "reasons")

    def __init__(self) -> None:
        self.by_key = LayeredMap()
        self.open_count = 0
        self.reasons: frozenset[DeadLetterReason] = frozenset()
        self._open: LayeredMap[tuple[StepName | None, Direction | None], tuple[DeadLetter, ...]] = LayeredMap()

    @staticmethod
    def of(letters: Sequence[DeadLetter]) -> IndexedDeadLetters:
        if type(letters) is IndexedDeadLetters:
            return letters
        return _NO_LETTERS.updated(letters) if letters else _NO_LETTERS

    def open_for(self, step: StepName | None, direction: Direction | None) -> tuple[DeadLetter, ...]:
        """Return the open dead letters of a call, oldest first."""
        return self._open.find((step, direction)) or ()

    def updated(self, changed: Sequence[DeadLetter]) -> IndexedDeadLetters:
        """Return a copy with dead letters appended or closed."""
        result, opened = (
            IndexedDeadLetters(),
            dict[tuple[StepName | None, Direction | None], tuple["DeadLetter", ...]](),
        )
        result.open_count = self.open_count
        for letter in changed:
            call = letter.step, letter.direction
            before = opened[call] if call in opened else self.open_for(*call)
            others = tuple(each for each in before if each.id != letter.id)
            opened[call] = (*others, letter) if letter.closed_time is None else others
            result.open_count += len(opened[call]) - len(before)
        result.by_key = self.by_key.updated({letter.id: letter for letter in changed})
        result.reasons = self.reasons.union(letter.reason for letter in changed)
        result._open = self._open.updated(opened)
        return result


_NO_INTENTS, _NO_LETTERS = IndexedIntents(), IndexedDeadLetters()
