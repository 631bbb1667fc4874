"""Transcripts of sagas that move forward."""

import pytest

from amends_coordinator.core.abort import pivot_admits_abort
from amends_coordinator.core.decide import decide, defer
from amends_coordinator.core.model.events import Started
from amends_coordinator.core.model.states import ACTION, Guarantee, SagaState
from amends_coordinator.core.operations.restore import with_doubt
from tests.support.core.sagas import pivot, read, retriable, retry, saga_of, step
from tests.support.core.stories import at, play

pytestmark = pytest.mark.unit


@pytest.mark.invariant("S1", "S3")
def test_steps_run_in_order_and_commit() -> None:
    saga = play(
        saga_of(step("order"), step("reserve"), pivot("ship"), retriable("capture")),
        """
        start
          call order action #1
        order OK
          order action SUCCEEDED
          call reserve action #1
        reserve OK
          reserve action SUCCEEDED
          point of no return passed
          call ship action #1
        ship OK
          ship action SUCCEEDED
          call capture action #1
        capture OK
          capture action SUCCEEDED
          saga COMMITTED
        """,
    )

    assert saga.due_time is None
    assert saga.ended_time == saga.updated_time
    assert saga.failure is None


@pytest.mark.invariant("S2")
def test_retries_reuse_the_intent_and_key() -> None:
    saga = play(
        saga_of(step("reserve", budget=retry(total_s=60))),
        """
        start
          call reserve action #1
        reserve DEADLINE_EXCEEDED
          reserve action waits until 2s
        wake
          call reserve action #2
        reserve garbage
          reserve action waits until 5s
        wake
          call reserve action #3
        reserve UNAVAILABLE executed=no
          reserve action waits until 10s
        wake
          call reserve action #4
        reserve OK
          reserve action SUCCEEDED
          point of no return passed
          saga COMMITTED
        """,
    )

    assert len(saga.intents) == 1
    assert [attempt.status_code for attempt in saga.intents[0].attempts] == [
        "DEADLINE_EXCEEDED",
        "OK",
        "UNAVAILABLE",
        "OK",
    ]
    assert not saga.intents[0].unsettled


@pytest.mark.invariant("S4")
def test_retry_of_an_unsent_or_refused_call_stays_proven() -> None:
    saga = play(
        saga_of(retriable("capture", guarantee=Guarantee.NONE)),
        """
        start
          point of no return passed
          call capture action #1
        capture not sent
          capture action waits until 2s
        wake
          call capture action #2
        capture FAILED_PRECONDITION
          capture action waits until 5s
        wake
          call capture action #3
        capture OK
          capture action SUCCEEDED
          saga COMMITTED
        """,
    )

    assert not saga.unproven


@pytest.mark.invariant("S3")
def test_lookup_recovers_an_unknown_action() -> None:
    saga = play(
        saga_of(step("reserve", lookup=True, budget=retry(total_s=2)), step("pay")),
        """
        start
          call reserve action #1
        reserve DEADLINE_EXCEEDED
          reserve action UNKNOWN
          call reserve lookup #1
        reserve lookup UNAVAILABLE executed=no
          reserve lookup waits until 3s
        wake
          call reserve lookup #2
        reserve lookup OK
          reserve lookup SUCCEEDED
          reserve action SUCCEEDED
          call pay action #1
        """,
    )

    assert saga.intents[0].response == b"done"


@pytest.mark.invariant("S6")
def test_unknown_pivot_without_lookup_parks() -> None:
    saga = play(
        saga_of(step("reserve"), pivot("ship"), retriable("capture"), timeout_s=50),
        """
        start
          call reserve action #1
        reserve OK
          reserve action SUCCEEDED
          point of no return passed
          call ship action #1
        ship DEADLINE_EXCEEDED
          ship action waits until 3s
        wake
          call ship action #2
        [9s] ship DEADLINE_EXCEEDED
          ship action PARKED
          dead letter: ship action OUTCOME_UNKNOWN
        [20s] adopt
          nothing
        wake
          dead letter: saga TIMED_OUT
        adopt
          nothing
        """,
    )

    assert saga.state is SagaState.RUNNING
    assert saga.attention_required
    assert saga.due_time is None


def test_pivot_parks_after_a_lookup_that_proves_nothing() -> None:
    """S6: an unsealed NOT_FOUND to a pivot's lookup means "not yet"."""
    play(
        saga_of(pivot("ship", lookup=True)),
        """
        start
          point of no return passed
          call ship action #1
        [10s] ship DEADLINE_EXCEEDED
          ship action UNKNOWN
          call ship lookup #1
        ship lookup NOT_FOUND
          ship lookup REJECTED
          ship action PARKED
          dead letter: ship action OUTCOME_UNKNOWN
        """,
    )


@pytest.mark.invariant("S3", "S6")
def test_refused_retriable_step_is_retried_then_parked() -> None:
    saga = play(
        saga_of(pivot("ship"), retriable("capture"), retriable("notify")),
        """
        start
          point of no return passed
          call ship action #1
        ship OK
          ship action SUCCEEDED
          call capture action #1
        capture FAILED_PRECONDITION sealed
          capture action waits until 3s
        wake
          call capture action #2
        capture INVALID_ARGUMENT
          capture action PARKED
          dead letter: capture action REFUSED
        """,
    )

    assert saga.state is SagaState.RUNNING


@pytest.mark.invariant("S6")
def test_first_retriable_step_is_the_point_of_no_return_without_a_pivot() -> None:
    play(
        saga_of(step("reserve"), retriable("capture"), timeout_s=5),
        """
        start
          call reserve action #1
        reserve OK
          reserve action SUCCEEDED
          point of no return passed
          call capture action #1
        capture NOT_FOUND
          capture action waits until 3s
        wake
          call capture action #2
        [5s] wake
          dead letter: saga TIMED_OUT
        capture OK
          capture action SUCCEEDED
          saga COMMITTED
        """,
    )


@pytest.mark.invariant("S6")
def test_read_only_step_after_the_pivot_is_retriable() -> None:
    play(
        saga_of(pivot("ship"), read("track")),
        """
        start
          point of no return passed
          call ship action #1
        ship OK
          ship action SUCCEEDED
          call track action #1
        track NOT_FOUND
          track action waits until 3s
        wake
          call track action #2
        track NOT_FOUND
          track action PARKED
          dead letter: track action REFUSED
        """,
    )


def test_outage_parks_nothing() -> None:
    """L1: only the saga's timeout opens a dead letter."""
    saga = play(
        saga_of(retriable("capture"), timeout_s=5),
        """
        start
          point of no return passed
          call capture action #1
        capture not sent
          capture action waits until 2s
        wake
          call capture action #2
        capture not sent
          capture action waits until 5s
        wake
          dead letter: saga TIMED_OUT
          call capture action #3
        [500s] capture not sent
          capture action waits until 504s
        wake
          call capture action #4
        """,
    )

    assert saga.intents[0].spent_us == 0


@pytest.mark.invariant("S6")
def test_abort_requested_after_the_pivot_only_opens_a_dead_letter() -> None:
    saga = play(
        saga_of(pivot("ship"), retriable("capture")),
        """
        start
          point of no return passed
          call ship action #1
        ship OK abort=sorry
          ship action SUCCEEDED
          dead letter: ship action ABORT_TOO_LATE
          call capture action #1
        capture OK abort=sorry
          capture action SUCCEEDED
          saga COMMITTED
          dead letter: capture action ABORT_TOO_LATE
        """,
    )

    assert [letter.last_error for letter in saga.dead_letters] == ["sorry", "sorry"]
    assert saga.attention_required


@pytest.mark.invariant("S6", "S10")
def test_only_a_pivot_that_cannot_have_run_admits_an_abort() -> None:
    announced = decide(saga_of(pivot("pay")), Started(at(0)))
    queued = defer(announced, {("pay", ACTION): at(0).now}, at(0)).saga

    assert pivot_admits_abort(queued)
    assert not pivot_admits_abort(announced.saga)
    assert not pivot_admits_abort(with_doubt(queued)), "it may have run after the backup"
