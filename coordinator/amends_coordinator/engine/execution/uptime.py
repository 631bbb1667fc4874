"""Tracks how long this node has reached the ledger without a gap.

A client cannot send heartbeats while the ledger is down or the node is frozen. Only silence within this interval counts
towards an idle timeout (S12).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends_coordinator.core.model.events import Uptime

if TYPE_CHECKING:
    from amends_coordinator.core.model.ids import Instant

SLACK_S = 1.0
"""A sweep that ends more than this late counts as an outage."""


class UptimeTracker:
    """Derives the interval from the sweeper's passes."""

    def __init__(self, now: Instant, *, sweep_interval_s: float) -> None:
        self._longest_gap_us = (sweep_interval_s + SLACK_S) * 1e6
        self._failed = False
        self.current = Uptime(now, now)

    def record(self, now: Instant) -> None:
        """Record a successful sweep."""
        self.current = Uptime(self.since(now), now)
        self._failed = False

    def since(self, now: Instant) -> Instant:
        """Return the start of the interval that includes `now`."""
        unbroken = not self._failed and 0 <= now - self.current.until <= self._longest_gap_us
        return self.current.since if unbroken else now

    def record_failure(self) -> None:
        self._failed = True
