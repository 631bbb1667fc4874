"""Purges the payloads of old sagas, and deletes purged sagas, in small batches that leave the writer free in between.

A purged saga's row keeps its id from running again. It is deleted only if `delete_after_s` is set (S9). Retention
also erases the kept signals that have expired.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable

from amends_coordinator.core.model.ids import Instant
from amends_coordinator.core.model.states import RUNNING
from amends_coordinator.definitions.catalog import Catalog
from amends_coordinator.engine.execution.context import ExecutionContext
from amends_coordinator.ports.ledger import AuditEntry, LedgerUnavailableError, NodeFencedError
from amends_coordinator.ports.ledger.filters import SagaFilter, Span
from amends_coordinator.ports.ledger.signal_keys import KeptSignal

PURGE_BATCH_SIZE = 100
"""The commit dominates a batch's cost, so smaller batches would delay running sagas as long and more often."""

REPORT_EVERY = 10_000
"""During a long purge or deletion, progress is reported after this many sagas."""

SHORTEST_PAUSE_S = 0.02
PAUSE_PER_WORK = 4.0
"""Purging and deleting each use at most a fifth of the writer's time."""

LONGEST_INTERVAL_S = 60.0

KEPT_SIGNAL_US = 30 * 86_400_000_000
"""The shortest time for which a signal is kept for a saga to claim its key, or for an operator."""


class Retention:
    """One node's retention."""

    def __init__(self, context: ExecutionContext, catalog: Catalog) -> None:
        self._context = context
        self._catalog = catalog
        self._keep_us = round(context.settings.retention_s * 1e6)
        self._delete_after_us = round(context.settings.delete_after_s * 1e6)
        # Purging late by a tenth of the retention period is acceptable.
        self._interval_s = max(context.settings.sweep_interval_s, min(LONGEST_INTERVAL_S, self._keep_us / 1e7))
        self._unreported = 0
        self._now = int(context.clock.now())
        self._now_s = context.clock.elapsed_s()

    async def run(self) -> None:
        """Purge and delete until cancelled or fenced. Returns at once if retention is off."""
        async with asyncio.TaskGroup() as tasks:
            if self._delete_after_us:
                tasks.create_task(self._repeat(self._delete_expired), name="delete expired sagas")
            await self._repeat(self._purge_and_expire)

    async def _purge_and_expire(self) -> float:
        """Purge one batch, erase some kept signals, and return the delay before the next turn, in seconds.

        Both share one loop, because a rehearsal skips a long wait only while the purge holds that loop back.
        """
        began_s = self._context.clock.elapsed_s()
        has_purged = await self._purge_batch(began_s)
        has_erased = await self._expire_kept_signals()
        return self._pause_s(began_s) if has_purged or has_erased else self._interval_s

    async def _repeat(self, work: Callable[[], Awaitable[float]]) -> None:
        while self._keep_us:
            try:
                pause_s = await work()
            except NodeFencedError:
                return  # the sweeper notices too and stops the node
            except LedgerUnavailableError:
                pause_s = self._interval_s  # the sweeper reports outages
            except Exception as error:  # noqa: BLE001 - retention must never stop the node
                self._context.telemetry.retention_failed(error)
                pause_s = self._interval_s
            await asyncio.sleep(pause_s)

    async def _purge_batch(self, began_s: float) -> bool:
        """Purge one batch, and return whether there may be another."""
        ended_before = self._cutoff(self._keep_us)
        count = await self._context.ledger.purge(ended_before=ended_before, limit=PURGE_BATCH_SIZE)
        if count:
            self._context.lease.renew(began_s)

        self._unreported += count
        has_more = count > 0  # the ledger shortens a batch of large sagas
        if self._unreported and (not has_more or self._unreported >= REPORT_EVERY):
            self._context.telemetry.sagas_purged(self._unreported)
            self._unreported = 0
        return has_more

    async def _delete_expired(self) -> float:
        """Look once at each saga that is old enough, and return the delay before the next pass, in seconds."""
        ledger = self._context.ledger
        cutoff = self._cutoff(self._delete_after_us)
        after = Instant(0)
        unreported = 0

        while page := await ledger.find_expired(written_before=cutoff, after=after, limit=PURGE_BATCH_SIZE):
            for start in range(0, len(page.ids), PURGE_BATCH_SIZE):
                began_s = self._context.clock.elapsed_s()
                batch = page.ids[start : start + PURGE_BATCH_SIZE]
                if not await ledger.delete_expired(batch, written_before=cutoff):
                    # The rest of the page may have the parents of this batch, which must not be deleted first (S9).
                    break
                unreported += len(batch)
                await asyncio.sleep(self._pause_s(began_s))

            if unreported >= REPORT_EVERY:
                self._context.telemetry.sagas_deleted(unreported)
                unreported = 0
            after = page.last_time
            await asyncio.sleep(SHORTEST_PAUSE_S)

        if unreported:
            self._context.telemetry.sagas_deleted(unreported)
        return self._interval_s

    async def _expire_kept_signals(self) -> bool:
        """Erase the oldest kept signal of each definition if it has expired, and return whether any had."""
        ledger = self._context.ledger
        oldest = await ledger.list_kept_signals(limit=1)
        may_have_expired = oldest and oldest[0].created_time < self._cutoff(KEPT_SIGNAL_US)
        if not may_have_expired or await ledger.list_holds(after_restore_only=True):
            return False

        has_erased = False
        for name in await ledger.kept_definitions():
            for kept in await ledger.list_kept_signals(limit=1, definition_name=name):
                if await self._has_expired(kept):
                    await self._erase(kept)
                    has_erased = True
        return has_erased

    async def _has_expired(self, kept: KeptSignal) -> bool:
        """Whether a signal is older than its definition's timeout too, and the sagas from that time have ended.

        A saga can outlive the default version's timeout, because it has another version or is past its pivot.
        """
        ledger = self._context.ledger
        default = await ledger.get_definition(kept.definition_name, None)
        keep_us = max(KEPT_SIGNAL_US, self._catalog.plan(default).timeout_us if default else 0)
        if kept.created_time >= self._cutoff(keep_us):
            return False

        started = Span(latest=Instant(kept.created_time + keep_us))
        running = SagaFilter(states=frozenset({RUNNING}), definition_name=kept.definition_name, created=started)
        page = await ledger.list_sagas(running, limit=1, before=None)
        while page.next and not page.sagas:
            page = await ledger.list_sagas(running, limit=1, before=page.next)
        return not page.sagas

    async def _erase(self, kept: KeptSignal) -> None:
        audit = AuditEntry(
            id=f"{kept.id}/{kept.created_time}",
            saga_id=None,
            dead_letter_id=None,
            verb="ExpireKeptSignal",
            actor=f"node:{self._context.node}",
            claimed_actor="",
            reason=f"no saga of {kept.definition_name} has stored it in time",
            details=json.dumps({"kept_signal_id": kept.id}),
            created_time=self._context.clock.now(),
        )
        await self._context.ledger.replace_kept_signal(kept, None, audit)

    def _cutoff(self, age_us: int) -> Instant:
        """Retention is irreversible, so a forward clock step is followed gradually, at twice the speed of real time."""
        clock = self._context.clock
        now_s = clock.elapsed_s()
        largest_step_us = round(2e6 * (now_s - self._now_s))
        self._now = min(clock.now(), self._now + largest_step_us)
        self._now_s = now_s
        return Instant(self._now - age_us)

    def _pause_s(self, began_s: float) -> float:
        return max(SHORTEST_PAUSE_S, (self._context.clock.elapsed_s() - began_s) * PAUSE_PER_WORK)
