"""The parts of a claim that all adapters share: which due sagas it takes, and how it resumes paused ones."""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends_coordinator.core.model.events import EventContext
from amends_coordinator.core.restore import resume_paused
from amends_coordinator.ports.ledger import Write

if TYPE_CHECKING:
    from amends_coordinator.core.model.ids import Instant, NodeId, SagaId
    from amends_coordinator.ports.ledger import ClaimQuota, StoredSaga
    from amends_coordinator.ports.ledger.waiting import WaitReason

CRASH_LOOP_ERROR = "several nodes in a row crashed while running this saga; fix the cause, then retry the dead letter"


class ClaimSelector:
    """Accepts offered sagas in order, up to `limit` and within `room`. Sagas in `held` are skipped."""

    def __init__(self, *, limit: int, held: frozenset[SagaId], room: ClaimQuota) -> None:
        self._limit = limit
        self._held = held
        self._room = room
        self._waiting: dict[WaitReason, int] = {}
        self.picked: dict[SagaId, None] = {}
        self.saturated: set[WaitReason] = {queue for queue, left in room.left.items() if left <= 0}
        """The queues from which no more sagas fit."""

    @property
    def wanted(self) -> int:
        return self._limit - len(self.picked)

    @property
    def passed_over(self) -> int:
        """The number of sagas that would be skipped as held or already picked."""
        return len(self._held) + len(self.picked)

    def offer(self, saga_id: SagaId, waits_for: WaitReason | None) -> bool:
        """Take a saga if it fits, and return whether it did. A saga in no queue bypasses `room`."""
        if self.wanted <= 0 or saga_id in self._held or saga_id in self.picked or waits_for in self.saturated:
            return False
        self.picked[saga_id] = None
        if waits_for is not None:
            count = self._waiting[waits_for] = self._waiting.get(waits_for, 0) + 1
            if count >= self._room.left.get(waits_for, self._room.each):
                self.saturated.add(waits_for)
        return True


def resuming_write(stored: StoredSaga, node: NodeId, now: Instant) -> Write | None:
    """Return the write that ends a saga's pause, or None if the saga is not paused."""
    if stored.paused_time is None:
        return None
    decision = resume_paused(stored.saga, stored.paused_time, EventContext(now, node))
    return Write(saga=decision.saga, seen_version=stored.version, intents=decision.records.intents)
