"""Named lists of calls, each sorted by a time."""

from __future__ import annotations

from bisect import bisect_left, insort
from typing import TYPE_CHECKING, Generic, TypeAlias, TypeVar

from amends_coordinator.core.model.saga import IntentKey

if TYPE_CHECKING:
    from collections.abc import Sequence

N = TypeVar("N")

Entry: TypeAlias = tuple[int, IntentKey]


class Timelines(Generic[N]):
    """A copy shares each list with its original until it changes that list. An empty list is removed."""

    __slots__ = ("_shared", "lists")

    def __init__(self, original: Timelines[N] | None = None) -> None:
        self._shared: dict[N, list[Entry]] = {} if original is None else original.lists
        self.lists: dict[N, list[Entry]] = self._shared.copy()

    def entries(self, name: N) -> Sequence[Entry]:
        """Return a list, earliest first. It is valid until the next change."""
        return self.lists.get(name, ())

    def until(self, name: N, time: int) -> list[IntentKey]:
        """Return the calls whose time is at most `time`."""
        entries = self.lists.get(name)
        return [key for _, key in entries[: bisect_left(entries, (time + 1,))]] if entries else []

    def add(self, name: N, entry: Entry) -> None:
        entries = self.lists.get(name)
        if entries is None:
            self.lists[name] = [entry]
            return
        if entries is self._shared.get(name):
            entries = self.lists[name] = self.lists[name].copy()
        insort(entries, entry)

    def discard(self, name: N, entry: Entry) -> None:
        entries = self.lists.get(name)
        if entries == [entry]:
            del self.lists[name]
        elif entries and (at := bisect_left(entries, entry)) < len(entries) and entries[at] == entry:
            if entries is self._shared.get(name):
                entries = self.lists[name] = self.lists[name].copy()
            del entries[at]
