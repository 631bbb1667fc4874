"""Transcripts of long steps. The step `restore` has a heartbeat of 10 s, and the grace period of a rollback is 5 s."""

from dataclasses import replace

import pytest

from amends_coordinator.core.decide import decide
from amends_coordinator.core.model.events import AttemptEnded, Woken
from amends_coordinator.core.model.states import ACTION
from tests.support.core.sagas import at, read, retry, saga_of, step, with_heartbeat
from tests.support.core.stories import answer, play

pytestmark = pytest.mark.unit

ONE_ATTEMPT = replace(retry(), maximum_attempts=1)


def restore_saga(**options):
    return saga_of(with_heartbeat(step("restore", by_key=True, **options), 10), timeout_s=10_000)


def test_rollback_waits_until_a_reporting_step_has_stopped():
    """S4, S5: the handler has confirmed its end, so the rollback is proven."""
    saga = play(
        restore_saga(),
        """
        start
          call restore action #1
        restore reports checkpoint=chunk-1
          restore action is at chunk-1
        abort
          accepted
        wake
          saga COMPENSATING
        [30s] restore CANCELLED reason=AMENDS_STOPPED reported
          restore action UNKNOWN
          call restore compensation #1
        restore compensation OK
          restore compensation SUCCEEDED
          saga COMPENSATED
        """,
    )

    assert not saga.unproven


def test_step_that_never_reports_is_cancelled_and_gets_a_heartbeat_to_stop():
    """S2, S4, S5: an answer that arrives meanwhile is late."""
    play(
        restore_saga(),
        """
        start
          call restore action #1
        abort
          accepted
        wake
          saga COMPENSATING
        wake
          restore action is stopping
          cancel restore action
        restore UNAVAILABLE
          late answer dropped
        wake
          restore action UNKNOWN
          call restore compensation #1
        restore compensation OK
          restore compensation SUCCEEDED
          saga COMPENSATED
          unproven: HANDLER_STOPPED of restore
        """,
    )


def test_rejected_retry_does_not_hide_that_a_silent_handler_may_still_run():
    """S4: the retry is refused, perhaps because the first handler still holds a lock."""
    play(
        restore_saga(),
        """
        start
          call restore action #1
        restore DEADLINE_EXCEEDED reason=AMENDS_SILENT reported
          restore action waits until 2s
        wake
          call restore action #2
        restore FAILED_PRECONDITION
          restore action waits until 5s
        abort
          accepted
        wake
          restore action UNKNOWN
          saga COMPENSATION_FAILED
          dead letter: restore compensation OUTCOME_UNKNOWN
        retry restore compensation forced
          restore compensation PENDING
          saga COMPENSATING
          dead letter closed: restore compensation OUTCOME_UNKNOWN
        wake
          call restore compensation #1
        restore compensation OK
          restore compensation SUCCEEDED
          saga COMPENSATED
          unproven: HANDLER_STOPPED of restore, NO_OTHER_OWNER of restore
        """,
    )


def test_only_an_attempt_that_does_not_advance_spends_the_budget():
    """S2, S12: each retry follows a heartbeat of 10 s and a backoff of 1 s."""
    play(
        restore_saga(budget=ONE_ATTEMPT),
        """
        start
          call restore action #1
        restore reports checkpoint=chunk-1
          restore action is at chunk-1
        [20s] restore UNAVAILABLE
          restore action is stopping
        wake
          restore action waits until 31s
        wake
          call restore action #2
        [40s] restore UNKNOWN reported checkpoint=chunk-2
          restore action waits until 41s
        wake
          call restore action #3
        restore UNKNOWN reported checkpoint=chunk-2
          restore action UNKNOWN
          saga COMPENSATING, OUTCOME_UNKNOWN of restore
          call restore compensation #1
        """,
    )


@pytest.mark.parametrize(
    ("report", "adoption", "retry_s"),
    [
        ("early_stop=10", "adopt lease_left=4", 35),
        ("early_stop=10", "adopt", 41),
        ("early_stop=0", "adopt lease_left=0", 41),
        ("heartbeat=20", "adopt", 51),
    ],
)
@pytest.mark.invariant("S2")
def test_adoption_waits_for_what_is_left_of_the_heartbeat(report, adoption, retry_s):
    play(
        restore_saga(),
        f"""
        start
          call restore action #1
        restore reports checkpoint=chunk-1 {report}
          restore action is at chunk-1
        [30s] {adoption}
          restore action is stopping
        wake
          restore action waits until {retry_s}s
        """,
    )


def test_adoption_does_not_wait_for_a_handler_whose_permit_ended_a_heartbeat_ago():
    """S2: the handler had to stop 10 s before the lease of its node ended."""
    play(
        restore_saga(),
        """
        start
          call restore action #1
        restore reports checkpoint=chunk-1 early_stop=10
          restore action is at chunk-1
        [30s] adopt lease_left=0
          restore action waits until 31s
        wake
          call restore action #2
        """,
    )


def test_downtime_after_a_broken_call_spends_no_budget():
    """S12: the attempt took 1 s of a budget of 10 s."""
    play(
        restore_saga(),
        """
        start
          call restore action #1
        restore UNAVAILABLE
          restore action is stopping
        [600s] adopt
          restore action waits until 601s
        """,
    )


def test_attempt_that_a_pause_has_interrupted_spends_no_budget():
    """S12: a timer settles the attempt, and that event knows nothing of the pause."""
    saga = play(restore_saga(budget=ONE_ATTEMPT), "start\n  call restore action #1")
    timed_out = AttemptEnded(at(70, interrupted=True), "restore", ACTION, 1, answer("DEADLINE_EXCEEDED"))

    stopping = decide(saga, timed_out).saga
    settled = decide(stopping, Woken(at(80))).saga

    assert settled.intent("restore", ACTION).waiting
    assert settled.failure is None


def test_hung_attempt_leaves_a_rollback_unproven_although_its_retry_has_succeeded():
    """S4: the first handler may wake up. The step has no compensation, but an earlier one may delete its target."""
    play(
        saga_of(with_heartbeat(read("restore"), 10), step("pay")),
        """
        start
          call restore action #1
        restore DEADLINE_EXCEEDED reason=AMENDS_SILENT reported
          restore action waits until 2s
        wake
          call restore action #2
        restore OK
          restore action SUCCEEDED
          call pay action #1
        pay FAILED_PRECONDITION
          pay action REJECTED
          saga COMPENSATED, FAILED_PRECONDITION of pay
          unproven: HANDLER_STOPPED of restore
        """,
    )


def test_refusal_after_a_checkpoint_is_compensated():
    """S4: NOT_FOUND does not show that the first chunk is gone."""
    play(
        restore_saga(budget=retry(refusals=1)),
        """
        start
          call restore action #1
        restore CANCELLED reason=AMENDS_STOPPED reported checkpoint=chunk-1
          restore action waits until 2s
        wake
          call restore action #2
        restore FAILED_PRECONDITION
          restore action UNKNOWN
          saga COMPENSATING, OUTCOME_UNKNOWN of restore
          call restore compensation #1
        restore compensation NOT_FOUND
          restore compensation NOTHING_TO_UNDO
          saga COMPENSATED
          unproven: UNKNOWN_ACTION_UNDONE of restore, NO_OTHER_OWNER of restore
        """,
    )


def test_operator_waits_a_heartbeat_after_a_termination():
    """S4, S5: otherwise the instance would be deleted while the restore still writes to it."""
    play(
        saga_of(step("create"), with_heartbeat(read("restore"), 10)),
        """
        start
          call create action #1
        create OK
          create action SUCCEEDED
          call restore action #1
        [20s] terminate
          restore action DROPPED
          saga COMPENSATION_FAILED, TERMINATED of the saga
          dead letter: create compensation TERMINATED
        [29s] retry create compensation
          refused: OUT_OF_ORDER
        [29s] resolve create compensation UNDONE_BY_HAND
          refused: RESOLUTION_REFUSED
        [30s] retry create compensation
          create compensation PENDING
          saga COMPENSATING
          dead letter closed: create compensation TERMINATED
        wake
          call create compensation #1
        create compensation OK
          create compensation SUCCEEDED
          saga COMPENSATED
          unproven: HANDLER_STOPPED of restore
        """,
    )
