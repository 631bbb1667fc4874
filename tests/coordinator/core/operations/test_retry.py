"""Transcripts of operator retries, lookups before a resolution, and retries that only skip a backoff."""

import pytest

from tests.support.core.sagas import pivot, retriable, retry, saga_of, step
from tests.support.core.stories import play

pytestmark = pytest.mark.unit

QUICK = retry(total_s=2)
SEALING = pivot("ship", lookup=True, lookup_seals=True, budget=QUICK)


def test_pivot_is_called_again() -> None:
    """S2, S6: with the same key and a fresh budget."""
    play(
        saga_of(step("reserve"), pivot("ship", budget=QUICK)),
        """
        start
          call reserve action #1
        reserve OK
          reserve action SUCCEEDED
          point of no return passed
          call ship action #1
        [11s] ship UNAVAILABLE
          ship action PARKED
          dead letter: ship action OUTCOME_UNKNOWN
        retry ship action
          ship action PENDING
          dead letter closed: ship action OUTCOME_UNKNOWN
        wake
          call ship action #2
        ship OK
          ship action SUCCEEDED
          saga COMMITTED
        """,
    )


def test_action_is_never_repeated_while_the_saga_rolls_back() -> None:
    """S6: only its lookup could be asked, and there is none."""
    play(
        saga_of(step("reserve", budget=QUICK)),
        """
        start
          call reserve action #1
        [11s] reserve UNAVAILABLE
          reserve action PARKED
          saga COMPENSATION_FAILED, OUTCOME_UNKNOWN of reserve
          dead letter: reserve action OUTCOME_UNKNOWN
        retry reserve action
          refused: NOTHING_TO_REPEAT
        """,
    )


@pytest.mark.invariant("S4")
def test_retry_during_rollback_runs_the_lookup() -> None:
    play(
        saga_of(step("reserve", lookup=True, budget=QUICK)),
        """
        start
          call reserve action #1
        [11s] reserve UNAVAILABLE
          reserve action UNKNOWN
          call reserve lookup #1
        [20s] reserve lookup UNAVAILABLE
          reserve lookup UNKNOWN
          reserve action PARKED
          saga COMPENSATION_FAILED, OUTCOME_UNKNOWN of reserve
          dead letter: reserve action OUTCOME_UNKNOWN
        retry reserve action
          reserve action UNKNOWN
          reserve lookup PENDING
          saga COMPENSATING
          dead letter closed: reserve action OUTCOME_UNKNOWN
        wake
          call reserve lookup #2
        reserve lookup OK
          reserve lookup SUCCEEDED
          reserve action SUCCEEDED
          call reserve compensation #1
        reserve compensation OK
          reserve compensation SUCCEEDED
          saga COMPENSATED
        """,
    )


@pytest.mark.invariant("S12")
def test_at_most_once_action_cannot_be_retried() -> None:
    play(
        saga_of(pivot("ship", at_most_once=True)),
        """
        start
          point of no return passed
          call ship action #1
        ship UNAVAILABLE
          ship action PARKED
          dead letter: ship action OUTCOME_UNKNOWN
        retry ship action
          refused: NOTHING_TO_REPEAT
        """,
    )


@pytest.mark.invariant("S12")
def test_retry_of_an_at_most_once_action_runs_the_lookup() -> None:
    play(
        saga_of(pivot("ship", at_most_once=True, lookup=True, budget=QUICK)),
        """
        start
          point of no return passed
          call ship action #1
        [5s] ship UNAVAILABLE
          ship action UNKNOWN
          call ship lookup #1
        [9s] ship lookup UNAVAILABLE
          ship lookup UNKNOWN
          ship action PARKED
          dead letter: ship action OUTCOME_UNKNOWN
        retry ship action
          ship action UNKNOWN
          ship lookup PENDING
          dead letter closed: ship action OUTCOME_UNKNOWN
        wake
          call ship lookup #2
        ship lookup OK
          ship lookup SUCCEEDED
          ship action SUCCEEDED
          saga COMMITTED
        """,
    )


@pytest.mark.invariant("S2")
def test_expired_action_key_needs_force_and_is_unproven() -> None:
    saga = play(
        saga_of(retriable("capture", window_s=20, budget=QUICK), timeout_s=1000),
        """
        start
          point of no return passed
          call capture action #1
        [5s] capture UNAVAILABLE
          capture action PARKED
          dead letter: capture action BUDGET_SPENT
        [100s] retry capture action
          refused: KEY_EXPIRED
        retry capture action forced
          capture action PENDING
          unproven: KEY_REMEMBERED of capture
          dead letter closed: capture action BUDGET_SPENT
        wake
          call capture action #2
        capture OK
          capture action SUCCEEDED
          saga COMMITTED
        """,
    )

    assert saga.unproven


@pytest.mark.invariant("S2")
def test_expired_compensation_key_needs_force_and_is_unproven() -> None:
    saga = play(
        saga_of(step("reserve", window_s=20, budget=QUICK), step("pay")),
        """
        start
          call reserve action #1
        reserve OK
          reserve action SUCCEEDED
          call pay action #1
        pay FAILED_PRECONDITION
          pay action REJECTED
          saga COMPENSATING, FAILED_PRECONDITION of pay
          call reserve compensation #1
        [7s] reserve compensation UNAVAILABLE
          reserve compensation PARKED
          saga COMPENSATION_FAILED
          dead letter: reserve compensation BUDGET_SPENT
        [100s] retry reserve compensation
          refused: KEY_EXPIRED
        retry reserve compensation forced
          reserve compensation PENDING
          saga COMPENSATING
          unproven: KEY_REMEMBERED of reserve
          dead letter closed: reserve compensation BUDGET_SPENT
        wake
          call reserve compensation #2
        reserve compensation OK
          reserve compensation SUCCEEDED
          saga COMPENSATED
        """,
    )

    assert saga.unproven


@pytest.mark.invariant("S2")
def test_key_that_expires_during_backoff_is_not_retried() -> None:
    play(
        saga_of(step("reserve", window_s=4, needs_response=False, budget=retry(total_s=99))),
        """
        start
          call reserve action #1
        [3s] reserve UNAVAILABLE
          reserve action waits until 4s
        wake
          call reserve action #2
        [5s] reserve UNAVAILABLE
          reserve action UNKNOWN
          saga COMPENSATING, OUTCOME_UNKNOWN of reserve
          call reserve compensation #1
        """,
    )


def test_compensations_are_retried_newest_first() -> None:
    """S5: an older one only after those that depend on its step are settled."""
    play(
        saga_of(step("order", budget=QUICK), step("reserve", budget=QUICK), step("pay")),
        """
        start
          call order action #1
        order OK
          order action SUCCEEDED
          call reserve action #1
        reserve OK
          reserve action SUCCEEDED
          call pay action #1
        pay FAILED_PRECONDITION
          pay action REJECTED
          saga COMPENSATING, FAILED_PRECONDITION of pay
          call reserve compensation #1
        [20s] reserve compensation UNAVAILABLE
          reserve compensation PARKED
          dead letter: reserve compensation BUDGET_SPENT
          call order compensation #1
        [30s] order compensation UNAVAILABLE
          order compensation PARKED
          saga COMPENSATION_FAILED
          dead letter: order compensation BUDGET_SPENT
        retry order compensation
          refused: OUT_OF_ORDER
        retry reserve compensation
          reserve compensation PENDING
          saga COMPENSATING
          dead letter closed: reserve compensation BUDGET_SPENT
        wake
          call reserve compensation #2
        reserve compensation OK
          reserve compensation SUCCEEDED
          saga COMPENSATION_FAILED
        retry order compensation
          order compensation PENDING
          saga COMPENSATING
          dead letter closed: order compensation BUDGET_SPENT
        wake
          call order compensation #2
        order compensation OK
          order compensation SUCCEEDED
          saga COMPENSATED
        """,
    )


@pytest.mark.invariant("S6")
def test_sealed_lookup_makes_the_resolution_unnecessary() -> None:
    saga = play(
        saga_of(SEALING),
        """
        start
          point of no return passed
          call ship action #1
        [5s] ship UNAVAILABLE
          ship action UNKNOWN
          call ship lookup #1
        [9s] ship lookup UNAVAILABLE
          ship lookup UNKNOWN
          ship action PARKED
          dead letter: ship action OUTCOME_UNKNOWN
        ask ship action
          ship lookup PENDING
        wake
          call ship lookup #2
        ship lookup NOT_FOUND sealed
          ship lookup REJECTED
          ship action REJECTED
          point of no return cleared
          saga COMPENSATED, NOT_FOUND of ship
          dead letter closed: ship action OUTCOME_UNKNOWN
        resolve ship action HAPPENED
          refused: LETTER_CLOSED
        """,
    )

    assert not saga.attention_required


@pytest.mark.invariant("S3", "S8")
def test_successful_lookup_closes_the_dead_letter() -> None:
    play(
        saga_of(SEALING),
        """
        start
          point of no return passed
          call ship action #1
        [5s] ship UNAVAILABLE
          ship action UNKNOWN
          call ship lookup #1
        [9s] ship lookup UNAVAILABLE
          ship lookup UNKNOWN
          ship action PARKED
          dead letter: ship action OUTCOME_UNKNOWN
        ask ship action
          ship lookup PENDING
        wake
          call ship lookup #2
        ship lookup OK
          ship lookup SUCCEEDED
          ship action SUCCEEDED
          saga COMMITTED
          dead letter closed: ship action OUTCOME_UNKNOWN
        resolve ship action DID_NOT_HAPPEN
          refused: LETTER_CLOSED
        """,
    )


@pytest.mark.invariant("L1")
def test_requested_lookup_gets_one_attempt() -> None:
    play(
        saga_of(SEALING),
        """
        start
          point of no return passed
          call ship action #1
        [5s] ship UNAVAILABLE
          ship action UNKNOWN
          call ship lookup #1
        [9s] ship lookup UNAVAILABLE
          ship lookup UNKNOWN
          ship action PARKED
          dead letter: ship action OUTCOME_UNKNOWN
        ask ship action
          ship lookup PENDING
        wake
          call ship lookup #2
        ship lookup UNAVAILABLE
          ship lookup UNKNOWN
        resolve ship action HAPPENED response=id
          ship action RESOLVED
          dead letter closed: ship action OUTCOME_UNKNOWN
        wake
          saga COMMITTED
        """,
    )


@pytest.mark.invariant("S2")
def test_retry_abandons_the_lookup_in_flight() -> None:
    play(
        saga_of(SEALING),
        """
        start
          point of no return passed
          call ship action #1
        [5s] ship UNAVAILABLE
          ship action UNKNOWN
          call ship lookup #1
        [9s] ship lookup UNAVAILABLE
          ship lookup UNKNOWN
          ship action PARKED
          dead letter: ship action OUTCOME_UNKNOWN
        ask ship action
          ship lookup PENDING
        wake
          call ship lookup #2
        retry ship action
          ship lookup UNKNOWN
          ship action PENDING
          dead letter closed: ship action OUTCOME_UNKNOWN
        wake
          call ship action #2
        ship lookup NOT_FOUND sealed
          late answer dropped
        ship OK
          ship action SUCCEEDED
          saga COMMITTED
        """,
    )


@pytest.mark.invariant("S2")
def test_two_lookup_requests_share_one_call() -> None:
    play(
        saga_of(SEALING),
        """
        start
          point of no return passed
          call ship action #1
        [5s] ship UNAVAILABLE
          ship action UNKNOWN
          call ship lookup #1
        [9s] ship lookup UNAVAILABLE
          ship lookup UNKNOWN
          ship action PARKED
          dead letter: ship action OUTCOME_UNKNOWN
        ask ship action
          ship lookup PENDING
        wake
          call ship lookup #2
        ask ship action
        wake
        ship lookup OK
          ship lookup SUCCEEDED
          ship action SUCCEEDED
          saga COMMITTED
          dead letter closed: ship action OUTCOME_UNKNOWN
        """,
    )


def test_lookup_of_a_retriable_step_cannot_be_requested() -> None:
    """S6: it never seals."""
    play(
        saga_of(retriable("capture", lookup=True, budget=QUICK)),
        """
        start
          point of no return passed
          call capture action #1
        [5s] capture UNAVAILABLE
          capture action PARKED
          dead letter: capture action BUDGET_SPENT
        [9s] capture lookup UNAVAILABLE
          late answer dropped
        ask capture action
          refused: NOTHING_TO_REPEAT
        """,
    )


@pytest.mark.invariant("S8")
def test_resolution_abandons_the_lookup_in_flight() -> None:
    play(
        saga_of(SEALING),
        """
        start
          point of no return passed
          call ship action #1
        [5s] ship UNAVAILABLE
          ship action UNKNOWN
          call ship lookup #1
        [9s] ship lookup UNAVAILABLE
          ship lookup UNKNOWN
          ship action PARKED
          dead letter: ship action OUTCOME_UNKNOWN
        ask ship action
          ship lookup PENDING
        wake
          call ship lookup #2
        resolve ship action HAPPENED response=id
          ship lookup DROPPED
          ship action RESOLVED
          dead letter closed: ship action OUTCOME_UNKNOWN
        ship lookup NOT_FOUND sealed
          late answer dropped
        wake
          saga COMMITTED
        """,
    )


def test_an_early_retry_of_failed_calls_spends_no_budget() -> None:
    """After a plain `run now`, the second failure would use up the budget of three seconds."""
    play(
        saga_of(retriable("mail", budget=retry(total_s=3))),
        """
        start
          point of no return passed
          call mail action #1
        mail UNAVAILABLE
          mail action waits until 2s
        [1.5s] run now failed calls
        [1.5s] wake
          call mail action #2
        [2s] mail UNAVAILABLE
          mail action waits until 4s
        """,
    )


@pytest.mark.invariant("L1")
def test_run_now_skips_backoff_and_refuses_an_ended_saga() -> None:
    play(
        saga_of(step("reserve")),
        """
        start
          call reserve action #1
        reserve UNAVAILABLE
          reserve action waits until 2s
        [1.5s] run now
        [1.5s] wake
          call reserve action #2
        reserve OK
          reserve action SUCCEEDED
          point of no return passed
          saga COMMITTED
        run now
          refused: SAGA_ENDED
        """,
    )
