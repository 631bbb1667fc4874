"""Remembers that the client of a large saga is alive, so that a heartbeat need not load the saga's payloads.

The record need not be durable. If this node fails, the saga's next owner restarts the idle timeout (S12).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from cachetools import TLRUCache
from msgspec.structs import replace

from amends_coordinator.core.guards import client_awaits_call
from amends_coordinator.core.model.ids import Instant, SagaId

if TYPE_CHECKING:
    from amends_coordinator.core.model.events import EventContext
    from amends_coordinator.core.model.saga import Saga
    from amends_coordinator.ports.clock import Clock
    from amends_coordinator.ports.ledger import StoredSaga


class _Heartbeat(NamedTuple):
    active_time: Instant
    idle_timeout_us: int


class Heartbeats:
    """One node's unwritten heartbeats. Each is forgotten after its saga's idle timeout."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._latest = TLRUCache[SagaId, _Heartbeat](
            float("inf"), lambda _, beat, __: beat.active_time + beat.idle_timeout_us, clock.now
        )

    def record(self, saga: Saga, at: EventContext, *, wait_s: float) -> bool:
        """Count the client as active for the next `wait_s` seconds. Return False if its idle timeout has expired."""
        session = saga.client
        known = self._latest.get(saga.id)
        if session is None:
            return False
        since = session.active_time if at.ledger_uptime is None else max(session.active_time, at.ledger_uptime.since)
        is_late = known is None and session.node == at.node and at.now >= since + session.idle_timeout_us
        if is_late and not client_awaits_call(saga.pending):
            return False
        active_time = max(at.now + int(wait_s * 1e6), 0 if known is None else known.active_time)
        self._latest[saga.id] = _Heartbeat(Instant(active_time), session.idle_timeout_us)
        return True

    def applied(self, stored: StoredSaga) -> StoredSaga:
        """Return a loaded saga with its latest heartbeat."""
        session = stored.saga.client
        if session is None or (known := self._latest.get(stored.saga.id)) is None:
            return stored
        active_time = max(session.active_time, min(known.active_time, self._clock.now()))
        return replace(stored, saga=replace(stored.saga, client=replace(session, active_time=active_time)))
