"""Writes the node's heartbeat and claims due sagas that have no driver.

The sweeper needs no traffic and survives ledger outages. When memory is full, sagas in the ledger go first: new sagas
queue behind them until a sweep finds the backlog empty. A full participant quota delays only that participant's sagas.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING

from amends_coordinator.engine.execution.quotas import EARLY_SWEEP_FRACTION, Quotas
from amends_coordinator.ports.ledger import LedgerUnavailableError, UnreadableSagaError

if TYPE_CHECKING:
    from amends_coordinator.core.model.ids import Instant
    from amends_coordinator.engine.execution.driver import DriverContext
    from amends_coordinator.engine.execution.supervisor import Supervisor
    from amends_coordinator.ports.ledger import NodeFencedError, StoredSaga

CLAIM_BATCH_SIZE = 200
"""Claims are batched so that other work can run in between."""


DEBOUNCE_S = 0.05
"""Freed quota slots are collected for this long, because a claim must skip every saga that has none."""


class Sweeper:
    """One node's sweep loop."""

    def __init__(self, context: DriverContext, supervisor: Supervisor, quotas: Quotas) -> None:
        self._context = context
        self._supervisor = supervisor
        self._quotas = quotas
        self._wake = asyncio.Event()
        self._stopped = False
        self._fenced: NodeFencedError | None = None
        self._next_heartbeat_s = 0.0
        self._queued_count = 0
        self._debounce: asyncio.TimerHandle | None = None
        self.backlogged = False
        """Whether sagas may be waiting in the ledger for memory."""
        self.last_pass_time: Instant | None = None

    def stop(self) -> None:
        """Make `run` return. Idempotent."""
        self._stopped = True
        self._wake.set()

    def on_fenced(self, error: NodeFencedError) -> None:
        """Make `run` raise `error`."""
        self._fenced = error
        self._wake.set()

    def mark_backlog(self) -> None:
        """Record that a new saga waits in the ledger for memory."""
        self._queued_count += 1
        self.backlogged = True

    def on_slots_freed(self) -> None:
        """Sweep early if there is a backlog and enough memory is free."""
        if self.backlogged and self._free_slots() >= self._context.settings.max_running_sagas * EARLY_SWEEP_FRACTION:
            self._wake.set()

    def sweep_now(self) -> None:
        self._wake.set()

    def sweep_soon(self) -> None:
        if self._debounce is None:
            self._debounce = asyncio.get_running_loop().call_later(DEBOUNCE_S, self._end_debounce)

    def _end_debounce(self) -> None:
        self._debounce = None
        self._wake.set()

    def _free_slots(self) -> int:
        return self._context.settings.max_running_sagas - len(self._supervisor)

    async def run(self) -> None:
        """Sweep until stopped.

        Raises:
            NodeFencedError: The node must drop its sagas and restart under a new id.
        """
        rescheduled = False
        while not self._stopped:
            try:
                if not rescheduled:  # the previous node's clock may have been ahead of ours
                    await self._context.ledger.reschedule_future(self._context.clock.now())
                    rescheduled = True
                await self._heartbeat()
                await self._sweep()
                self.last_pass_time = self._context.clock.now()
            except LedgerUnavailableError as error:
                self._context.telemetry.ledger_unavailable(error)
            await self._pause()
            if self._fenced is not None:
                raise self._fenced

    async def _heartbeat(self) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._next_heartbeat_s:
            began_s = self._context.clock.elapsed_s()
            await self._context.ledger.heartbeat(self._context.clock.now())
            self._context.lease.renew(began_s)
            self._next_heartbeat_s = now_s + self._context.settings.heartbeat_interval_s

    async def _sweep(self) -> None:
        while not self._stopped:
            limit = min(self._free_slots(), CLAIM_BATCH_SIZE)
            if limit <= 0:
                self.backlogged = True
                return
            queued_count = self._queued_count
            if await self._claim(limit) < limit:
                # A saga queued during the claim may have been missed.
                self.backlogged = queued_count != self._queued_count
                return

    async def _claim(self, limit: int) -> int:
        """Adopt up to `limit` due sagas within the quotas and return their number."""
        directory = self._context.directory
        room = self._quotas.room(is_served=lambda name: len(directory.serving(name)) == 1)
        claimed = await self._context.ledger.claim(
            now=self._context.clock.now(), limit=limit, held=self._supervisor.held, room=room.room
        )
        taken: Counter[str] = Counter()
        for stored in claimed:
            names = await self._adopt(stored)
            taken[stored.waits_for or (names[0] if len(names) == 1 else "")] += 1
        self._quotas.claimed(room, taken, complete=len(claimed) < limit)
        return len(claimed)

    async def _adopt(self, stored: StoredSaga) -> tuple[str, ...]:
        try:
            return await self._supervisor.adopt(stored)
        except UnreadableSagaError as error:
            await self._supervisor.quarantine(stored.saga.id, error)
            return ()

    async def _pause(self) -> None:
        try:
            await asyncio.wait_for(self._wake.wait(), self._context.settings.sweep_interval_s)
        except TimeoutError:
            return
        finally:
            self._wake.clear()
