"""An immutable mapping whose updated copies share most of their entries."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, ValuesView
from typing import Any, TypeVar

K = TypeVar("K")
V = TypeVar("V")

MIN_MERGED = 32
"""A map of up to this many entries has only one layer, and stores no positions."""

_NONE: dict[Any, Any] = {}


class LayeredMap(Mapping[K, V]):
    """Keeps its keys in insertion order, like a dict, and never removes one.

    An update copies only the layer of recent entries. That layer is merged into the older one when it reaches about the
    square root of the map's size, so an update of the largest saga takes a few microseconds.
    """

    __slots__ = ("_older", "_older_positions", "_recent", "_recent_positions", "size")

    def __init__(self) -> None:
        self._older: dict[K, V] = _NONE
        self._recent: dict[K, V] = _NONE
        self._older_positions: dict[K, int] = _NONE
        self._recent_positions: dict[K, int] = _NONE
        self.size = 0

    def updated(self, changes: dict[K, V]) -> LayeredMap[K, V]:
        """Return a copy with entries replaced or appended."""
        result = object.__new__(type(self))
        recent = self._recent | changes
        if not self._older:
            result.size, result._recent_positions = len(recent), _NONE
            if result.size <= MIN_MERGED:
                result._older, result._older_positions, result._recent = _NONE, _NONE, recent
            else:
                positions = {key: at for at, key in enumerate(recent)}
                result._older, result._older_positions, result._recent = recent, positions, _NONE
            return result
        older, older_positions, positions, size = self._older, self._older_positions, self._recent_positions, self.size
        for key in changes:
            if key not in positions and key not in older:
                if size == self.size:
                    positions = positions.copy()
                positions[key] = size
                size += 1
        result.size = size
        if len(recent) ** 2 > 4 * len(older):
            result._older, result._older_positions = older | recent, older_positions | positions
            result._recent = result._recent_positions = _NONE
        else:
            result._older, result._older_positions = older, older_positions
            result._recent, result._recent_positions = recent, positions
        return result

    def with_changes(self, changes: dict[K, V]) -> dict[K, V]:
        """Return all entries in a new dict."""
        return {**self._older, **self._recent, **changes}

    def find(self, key: K) -> V | None:
        """Like `get`, but faster."""
        found = self._recent.get(key)
        return self._older.get(key) if found is None else found

    def position(self, key: K) -> int:
        """Return how many keys were inserted before this one, which must exist."""
        if not self._older:
            return [*self._recent].index(key)
        found = self._recent_positions.get(key)
        return self._older_positions[key] if found is None else found

    def values(self) -> ValuesView[V]:
        return self._merged().values()

    def __getitem__(self, key: K) -> V:
        return self._recent[key] if key in self._recent else self._older[key]

    def __contains__(self, key: object) -> bool:
        return key in self._recent or key in self._older

    def __iter__(self) -> Iterator[K]:
        return iter(self._merged())

    def __len__(self) -> int:
        return self.size

    def __repr__(self) -> str:
        return repr(self._merged())

    def _merged(self) -> dict[K, V]:
        return self._older | self._recent if self._older else self._recent
