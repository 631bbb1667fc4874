"""Bounds the open client-driven sagas that stay in memory only to wait for their client's next request.

Keeping a saga saves a ledger read of all its steps. It is never needed for correctness: a saga that has left is loaded
by its next request, or by the sweeper when it is due.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

    from amends_coordinator.core.model.ids import SagaId

SLOT_FRACTION = 0.25
"""The fraction of `max_running_sagas` that idle sagas may use. The rest is left to sagas that have work."""
LIMIT_BYTES = 64 << 20


class _Entry(NamedTuple):
    end_s: float
    size_bytes: int
    release: Callable[[bool], None]


class IdleSagas:
    """One node's idle sagas, longest idle first. That one leaves after `idle_s`, or earlier if a limit is exceeded."""

    def __init__(self, *, max_running_sagas: int, idle_s: float) -> None:
        self._limit = int(max_running_sagas * SLOT_FRACTION)
        self._idle_s = idle_s
        self._entries: OrderedDict[SagaId, _Entry] = OrderedDict()
        self._size_bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def keep(self, saga_id: SagaId, size_bytes: int, release: Callable[[bool], None]) -> bool:
        """Return whether a saga may stay until `release` is called, with True if that is because of a limit.

        A saga that is already kept gets no more time. The newest saga stays even if it alone exceeds the size limit,
        because each of its steps would otherwise read all earlier ones.
        """
        if saga_id in self._entries or not self._limit:
            return bool(self._limit)
        while self._entries and (len(self._entries) >= self._limit or self._size_bytes + size_bytes > LIMIT_BYTES):
            self._release_oldest(evicted=True)
        loop = asyncio.get_running_loop()
        self._entries[saga_id] = _Entry(end_s := loop.time() + self._idle_s, size_bytes, release)
        self._size_bytes += size_bytes
        if self._timer is None:
            self._timer = loop.call_at(end_s, self._expire, end_s)
        return True

    def discard(self, saga_id: SagaId) -> None:
        """Forget a saga that has work again, or has left memory."""
        if (entry := self._entries.pop(saga_id, None)) is not None:
            self._size_bytes -= entry.size_bytes

    def _release_oldest(self, *, evicted: bool) -> None:
        _, entry = self._entries.popitem(last=False)
        self._size_bytes -= entry.size_bytes
        entry.release(evicted)

    def _expire(self, due_s: float) -> None:
        loop, self._timer = asyncio.get_running_loop(), None
        while self._entries:
            end_s = next(iter(self._entries.values())).end_s
            if end_s > max(due_s, loop.time()):
                self._timer = loop.call_at(end_s, self._expire, end_s)
                return
            self._release_oldest(evicted=False)
