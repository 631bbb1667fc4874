"""Tells a saga that crashes its node from the sagas that were merely running beside it (L2).

The ledger counts a crash for every interrupted saga of a fenced node. A saga clears its count when it makes progress,
has no call in flight or leaves memory. Otherwise `CRASH_QUEUES` moves it to queues from which a node loads ever fewer
sagas at a time, so that only the cause keeps collecting crashes. In the last queue the ledger dead-letters it without
loading it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from amends_coordinator.ports.ledger.waiting import ISOLATED, SUSPECTED

if TYPE_CHECKING:
    from collections.abc import Callable

    from amends_coordinator.core.model.ids import SagaId
    from amends_coordinator.core.model.saga import Saga
    from amends_coordinator.ports.ledger import ClaimQuota, Ledger, StoredSaga

QUEUE_LIMITS = {SUSPECTED: 32, ISOLATED: 1}


class Probation:
    """The loaded sagas whose last owner crashed. `on_cleared` asks for a `flush`."""

    def __init__(self, *, on_cleared: Callable[[], None]) -> None:
        self._on_cleared = on_cleared
        self._adopted: dict[SagaId, StoredSaga] = {}
        self._cleared: list[SagaId] = []

    def adopted(self, stored: StoredSaga) -> None:
        if stored.crash_count:
            self._adopted[stored.saga.id] = stored

    def written(self, stored: StoredSaga) -> None:
        saga = stored.saga
        before = self._adopted.get(stored.saga.id)
        if before is None or before.version == stored.version:
            return
        has_progressed = saga.progress_time != before.saga.progress_time
        if has_progressed or not _has_call_in_flight(saga):
            self.clear(saga.id)

    def clear(self, saga_id: SagaId) -> None:
        if self._adopted.pop(saga_id, None) is not None:
            self._cleared.append(saga_id)
            self._on_cleared()

    def restrict(self, room: ClaimQuota) -> ClaimQuota:
        """Add the free places of the crash queues to a claim's quota."""
        queues = [stored.waits_for for stored in self._adopted.values()]
        free = {queue: limit - queues.count(queue) for queue, limit in QUEUE_LIMITS.items()}
        return replace(room, left={**room.left, **free})

    async def flush(self, ledger: Ledger) -> None:
        """Store the cleared counts."""
        saga_ids = self._cleared.copy()  # more may be cleared during the write
        if saga_ids:
            await ledger.clear_crashes(saga_ids)
            del self._cleared[: len(saga_ids)]


def _has_call_in_flight(saga: Saga) -> bool:
    return any(intent.in_flight and not intent.by_client for intent in saga.intents)
