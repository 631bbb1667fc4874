"""Idle timeouts count from the start of a node's uptime, so that time must be by the ledger's clock."""

import pytest

from amends_coordinator.engine.execution.health.uptime import UptimeTracker

pytestmark = pytest.mark.unit

HOUR_US = 3_600_000_000


def test_local_clock_that_is_ahead_does_not_postpone_the_uptime():
    tracker = UptimeTracker(5 * HOUR_US, sweep_interval_s=1)

    tracker.join(HOUR_US)

    assert tracker.current.since == tracker.current.until == HOUR_US
