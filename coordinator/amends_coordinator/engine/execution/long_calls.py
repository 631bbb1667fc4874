"""Connects the attempt of a long step with its saga and its node. `core.long_steps` has the rules."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from msgspec.structs import replace

from amends_coordinator.core.model.events import Reported

if TYPE_CHECKING:
    from collections.abc import Callable

    from amends_coordinator.core.model.reports import Progress
    from amends_coordinator.core.model.saga import Intent
    from amends_coordinator.engine.execution.context import ExecutionContext


class LongCall:
    """The `ports.participants.Watcher` of one attempt. `enqueue` receives each report that differs from the last."""

    def __init__(
        self, context: ExecutionContext, call: Intent, heartbeat_us: int, enqueue: Callable[[Reported], None]
    ) -> None:
        self.heartbeat_s = heartbeat_us / 1e6
        self.must_stop = asyncio.Event()
        self._context = context
        self._attempt = call.step, call.direction, call.attempt
        self._enqueue = enqueue
        self._latest: Progress | None = None

    def on_report(self, progress: Progress) -> None:
        """See `Watcher`."""
        progress = replace(progress, early_stop_us=self._early_stop_us(progress))
        if progress != self._latest:
            self._latest = progress
            self._enqueue(Reported(self._context.event_context(), *self._attempt, progress))

    def _early_stop_us(self, progress: Progress) -> int:
        """Return how long before the end of the lease the handler must stop.

        An embedded handler dies with its node. But the other nodes cannot tell that from a node that has only lost the
        database, so they would wait for a heartbeat after the lease. They need not wait if the handler was told to stop
        a heartbeat earlier. A slow database then stops it sooner, which costs little if it has a checkpoint.
        """
        settings = self._context.settings
        if not (progress.checkpoint and settings.is_embedded and self._context.ledger.shared):
            return 0
        return min(progress.heartbeat_us, int(settings.lease_ttl_s * 1e6 / 2))

    def lease_left_s(self) -> float:
        """See `Watcher`."""
        early_stop_us = 0 if self._latest is None else self._latest.early_stop_us
        return self._context.lease.exclusive_s - early_stop_us / 1e6

    def pause_count(self) -> int:
        """See `Watcher`."""
        return self._context.pauses.sample(self._context.clock.now())
