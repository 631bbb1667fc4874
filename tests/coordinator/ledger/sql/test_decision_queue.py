"""The queue of the ledger's writer."""

import itertools

import pytest

from amends_coordinator.ledger.sql.write.batch import QueuedWrite
from amends_coordinator.ledger.sql.write.decision_queue import DecisionQueue
from tests.support.ledger.sagas import new, saga

pytestmark = pytest.mark.unit


def test_decision_that_expires_during_a_removal_is_not_lost():
    """L1: its caller would never get a response."""
    queue = DecisionQueue()
    clock = itertools.count()
    decisions = [QueuedWrite(None, time_s, new(saga(f"s-{time_s}")), f"s-{time_s}", 1, "", 0) for time_s in (0, 2, 99)]
    for decision in decisions:
        queue.add(decision)
    removed = queue.remove(lambda decision: decision.queued_time_s <= next(clock))
    assert removed == decisions[:1]
    assert queue.take_batch(0) == decisions[1:]
