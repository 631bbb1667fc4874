"""Purges the payloads of old sagas in small batches, leaving the writer free in between.

The saga rows stay forever, so that an id runs only once.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from amends_coordinator.core.model.ids import Instant
from amends_coordinator.ports.ledger import LedgerUnavailableError, NodeFencedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from amends_coordinator.engine.execution.driver import DriverContext

PURGE_BATCH_SIZE = 100
"""The commit dominates a batch's cost, so smaller batches would delay running sagas as long and more often."""

REPORT_EVERY = 10_000
"""During a long purge, progress is reported after this many sagas."""

SHORTEST_PAUSE_S = 0.02
PAUSE_PER_WORK = 4.0
"""Retention uses at most a fifth of the writer's time."""

LONGEST_INTERVAL_S = 60.0


class Retention:
    """One node's purge loop. `on_purge` receives the cutoff time of each batch that may have purged sagas."""

    def __init__(self, context: DriverContext, *, on_purge: Callable[[Instant], None]) -> None:
        self._context = context
        self._on_purge = on_purge
        self._keep_us = round(context.settings.retention_s * 1e6)
        # Purging late by a tenth of the retention period is acceptable.
        self._interval_s = max(context.settings.sweep_interval_s, min(LONGEST_INTERVAL_S, self._keep_us / 1e7))
        self._unreported = 0
        self._now, self._now_s = int(context.clock.now()), context.clock.elapsed_s()

    async def run(self) -> None:
        """Purge until cancelled or fenced. Returns at once if retention is off."""
        while self._keep_us:
            try:
                pause_s = await self._purge_batch()
            except NodeFencedError:
                return  # the sweeper notices too and stops the node
            except LedgerUnavailableError:
                pause_s = self._interval_s  # the sweeper reports outages
            except Exception as error:  # noqa: BLE001 - retention must never stop the node
                self._context.telemetry.retention_failed(error)
                pause_s = self._interval_s
            await asyncio.sleep(pause_s)

    async def _purge_batch(self) -> float:
        """Purge one batch and return the delay before the next, in seconds."""
        clock = self._context.clock
        began_s = clock.elapsed_s()
        # Purging is irreversible, so a forward clock step is followed gradually, at twice the speed of real time.
        self._now, self._now_s = min(clock.now(), self._now + round(2e6 * (began_s - self._now_s))), began_s
        ended_before = Instant(self._now - self._keep_us)
        count = await self._context.ledger.purge(ended_before=ended_before, limit=PURGE_BATCH_SIZE)
        if count:
            self._context.lease.renew(began_s)
        if count or self._context.ledger.shared:  # another node may have purged them
            self._on_purge(ended_before)
        self._unreported += count
        has_more = count > 0  # the ledger shortens a batch of large sagas
        if self._unreported and (not has_more or self._unreported >= REPORT_EVERY):
            self._context.telemetry.sagas_purged(self._unreported)
            self._unreported = 0
        took_s = clock.elapsed_s() - began_s
        return max(SHORTEST_PAUSE_S, took_s * PAUSE_PER_WORK) if has_more else self._interval_s
