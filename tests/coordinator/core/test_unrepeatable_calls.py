"""Transcripts of calls with `Guarantee.NONE`, which are not sent again once they may have run."""

import pytest

from amends_coordinator.core.model.states import Guarantee
from tests.support.core.sagas import retriable, saga_of, step
from tests.support.core.stories import play

pytestmark = [pytest.mark.unit, pytest.mark.invariant("S16")]

NONE = Guarantee.NONE


@pytest.mark.parametrize("event", ["reserve UNKNOWN", "adopt"])
def test_action_is_compensated_and_the_compensation_is_parked(event):
    saga = play(
        saga_of(step("reserve", by_key=True, guarantee=NONE)),
        f"""
        start
          call reserve action #1
        {event}
          reserve action UNKNOWN
          saga COMPENSATING, OUTCOME_UNKNOWN of reserve
          call reserve compensation #1
        reserve compensation DEADLINE_EXCEEDED
          reserve compensation PARKED
          saga COMPENSATION_FAILED
          dead letter: reserve compensation OUTCOME_UNKNOWN
        """,
    )

    (letter,) = saga.dead_letters
    assert "Do_reserve may have run" in saga.failure.message
    assert "declare guarantee=Guarantee.KEY" in saga.failure.message
    assert "a forced retry may apply the effect twice" in letter.last_error


def test_retriable_step_is_looked_up():
    play(
        saga_of(retriable("ship", lookup=True, guarantee=NONE)),
        """
        start
          point of no return passed
          call ship action #1
        ship UNKNOWN
          ship action UNKNOWN
          call ship lookup #1
        ship lookup OK
          ship lookup SUCCEEDED
          ship action SUCCEEDED
          saga COMMITTED
        """,
    )


def test_only_a_forced_retry_allows_one_more_attempt_that_may_run():
    play(
        saga_of(retriable("ship", guarantee=NONE)),
        """
        start
          point of no return passed
          call ship action #1
        ship UNKNOWN
          ship action PARKED
          dead letter: ship action OUTCOME_UNKNOWN
        retry ship action
          refused: KEY_EXPIRED
        retry ship action forced
          ship action PENDING
          dead letter closed: ship action OUTCOME_UNKNOWN
        adopt
          unproven: APPLIED_ONCE of ship
          call ship action #2
        ship not sent
          ship action waits until 7s
        wake
          call ship action #3
        ship UNKNOWN
          ship action PARKED
          dead letter: ship action OUTCOME_UNKNOWN
        """,
    )
