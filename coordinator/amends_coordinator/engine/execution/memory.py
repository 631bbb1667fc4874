"""Bounds the total size of the sagas that a node runs.

Large sagas have a pool with a third of the budget, because each call copies their payloads several times. Small sagas
have the rest, so they never wait for large ones. A pool admits sagas in order while it is less than three quarters
full. `quotas` keeps one participant's sagas from filling it.

A saga above half of the large pool is oversized. One of those at a time runs outside the pools, so every saga fits
in turn and a slow one delays only other oversized ones.

Sagas grow as they run. One that has grown by a quarter gives way if the others alone fill its pool: it sends no further
call, leaves memory and queues again. It has made progress by then, and reloading costs at most five times that growth.

A saga that a client's request loads is not counted, because it cannot wait (S12).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from amends_coordinator.core.guards import abort_applies
from amends_coordinator.ports.ledger.sizes import LARGE_BYTES, added_step_bytes, state_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from amends_coordinator.core.model.ids import SagaId
    from amends_coordinator.core.model.saga import Saga
    from amends_coordinator.ports.ledger import ClaimQuota

ADMITTED_FRACTION = 0.75
GROWTH_BEFORE_LEAVING = 1.25


@dataclass(slots=True)
class Pool:
    """The memory of the small or of the large sagas. `leaving_bytes` is the part of `used_bytes` that gives way."""

    limit_bytes: int
    used_bytes: int = 0
    leaving_bytes: int = 0

    @property
    def room_bytes(self) -> int:
        return int(self.limit_bytes * ADMITTED_FRACTION) - self.used_bytes


@dataclass(slots=True)
class _Share:
    pool: Pool
    size_bytes: int
    admitted_bytes: int
    step_bytes: int
    is_leaving: bool = False


class MemoryBudget:
    """One node's pools. `on_large_room` is called when a claim for waiting large sagas is worthwhile."""

    def __init__(self, limit_bytes: int) -> None:
        self.small, self.large = Pool(limit_bytes * 2 // 3), Pool(limit_bytes // 3)
        self.oversized = Pool(2)  # it has room while it is empty
        self._oversized_bytes = max(LARGE_BYTES, self.large.limit_bytes // 2)
        self.large_backlogged = False
        """Whether large sagas may be waiting in the ledger for memory."""
        self.oversized_backlogged = False
        self.on_large_room: Callable[[], None] = lambda: None
        self._shares: dict[Hashable, _Share] = {}

    def add(self, key: Hashable, saga: Saga) -> None:
        """Count a saga until `remove`. The key is its id once it has a driver."""
        step_bytes = added_step_bytes(saga)
        size = state_bytes(saga) + step_bytes
        share = self._shares[key] = _Share(self._pool_of(size), size, size, step_bytes)
        share.pool.used_bytes += size

    def update(self, saga: Saga) -> None:
        """Count a saga's new size, and decide whether it gives way."""
        if (share := self._shares.get(saga.id)) is None:
            return
        self._subtract(share)
        size = share.size_bytes = state_bytes(saga) + share.step_bytes
        pool = share.pool = self._pool_of(size)
        if pool.used_bytes - pool.leaving_bytes >= pool.limit_bytes and not share.is_leaving:
            has_client = saga.client is not None and abort_applies(saga)
            share.is_leaving = size > share.admitted_bytes * GROWTH_BEFORE_LEAVING and not has_client
            self.large_backlogged |= share.is_leaving and pool is self.large
        pool.used_bytes += size
        if share.is_leaving:
            pool.leaving_bytes += size

    def remove(self, key: Hashable) -> None:
        if (share := self._shares.pop(key, None)) is not None:
            self._subtract(share)
            has_room = share.pool is self.large and self.large_backlogged and self.large.room_bytes > 0
            if has_room or share.pool is self.oversized:
                self.on_large_room()

    def restrict(self, quota: ClaimQuota) -> ClaimQuota:
        """Limit a claim to the free memory."""
        return replace(
            quota,
            small_bytes=self.small.room_bytes,
            large_bytes=self.large.room_bytes,
            largest_bytes=self._oversized_bytes if self.oversized.used_bytes else quota.largest_bytes,
        )

    def must_queue_as_large(self, saga: Saga) -> bool:
        """Whether a new saga is large and must wait behind others."""
        if not (self.large_backlogged or self.oversized.used_bytes or self.large.room_bytes <= 0):
            return False
        pool = self._pool_of(state_bytes(saga))
        return pool is not self.small and (self.large_backlogged or pool.room_bytes <= 0)

    def is_leaving(self, saga_id: SagaId) -> bool:
        """Whether a saga gives way, so that it must send no further call."""
        share = self._shares.get(saga_id)
        return share is not None and share.is_leaving

    def is_wanted(self, saga_id: SagaId) -> bool:
        """Whether others need a saga's memory, so that it must not stay through a short wait."""
        if (share := self._shares.get(saga_id)) is None:
            return False
        is_backlogged = self.large_backlogged if share.pool is self.large else self.oversized_backlogged
        return share.is_leaving or (share.pool.room_bytes <= 0 and (share.pool is self.small or is_backlogged))

    def _pool_of(self, size_bytes: int) -> Pool:
        if size_bytes <= LARGE_BYTES:
            return self.small
        return self.large if size_bytes <= self._oversized_bytes else self.oversized

    @staticmethod
    def _subtract(share: _Share) -> None:
        share.pool.used_bytes -= share.size_bytes
        if share.is_leaving:
            share.pool.leaving_bytes -= share.size_bytes
