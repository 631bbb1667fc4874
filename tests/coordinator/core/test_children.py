"""Transcripts of sagas whose calls are child sagas."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from msgspec import structs

from amends_coordinator.core.children import check_added_child, parent_link, with_links
from amends_coordinator.core.decide import decide
from amends_coordinator.core.model.commands import CommandRefusedError, Terminate
from amends_coordinator.core.model.events import Woken
from amends_coordinator.core.model.links import MAX_ID_LENGTH, Parent, derived_id
from amends_coordinator.core.model.states import ACTION
from amends_coordinator.core.operations.command_rules import decide_command
from tests.support.core.functions import added_call, function_of
from tests.support.core.sagas import at, child, pivot, read, retriable, saga_of, step, undone_by_child
from tests.support.core.stories import play
from tests.support.work import counting_lines

pytestmark = pytest.mark.unit

SHIP = child(step("ship"))


@pytest.mark.invariant("S3")
def test_parent_waits_until_its_child_commits() -> None:
    saga = play(
        saga_of(SHIP),
        """
        start
          call ship action #1 to order-1~ship
        ship child runs
          ship action WAITING
        ship report needs an operator
        ship report needs an operator
          nothing
        ship report COMMITTED
          ship action SUCCEEDED
        wake
          point of no return passed
          saga COMMITTED
        ship report COMMITTED
          nothing
        """,
    )

    assert saga.intent("ship", ACTION).response == b"output"


def test_report_may_overtake_the_answer_of_the_start() -> None:
    """S4: the child's reason and its doubt become the parent's."""
    play(
        saga_of(SHIP),
        """
        start
          call ship action #1 to order-1~ship
        ship report COMPENSATED unproven
          ship action REJECTED
          saga COMPENSATING, NO_CARRIER of ship
          unproven: CHILD_OUTCOME of ship
        ship child runs
          late answer dropped
        """,
    )


@pytest.mark.invariant("S2")
def test_start_keeps_its_id_unless_an_unrelated_saga_has_it() -> None:
    play(
        saga_of(SHIP),
        """
        start
          call ship action #1 to order-1~ship
        adopt
          call ship action #2 to order-1~ship
        ship UNAVAILABLE
          ship action waits until 4s
        wake
          call ship action #3 to order-1~ship
        ship id in use
          ship action waits until 9s
        wake
          call ship action #4 to order-1~ship-4
        """,
    )


def test_rollback_aborts_a_child_and_waits_for_it() -> None:
    """S4, S5: a child that rolls itself back needs no compensation."""
    play(
        saga_of(step("pay"), SHIP),
        """
        start
          call pay action #1
        pay OK
          pay action SUCCEEDED
          call ship action #1 to order-1~ship
        ship child runs
          ship action WAITING
        abort
          accepted
        wake
          ship action PENDING
          saga COMPENSATING
          call ship action #2 to order-1~ship
        ship child cannot abort
          ship action WAITING
        ship report COMPENSATED
          ship action REJECTED
        wake
          call pay compensation #1
        """,
    )


def test_abort_is_no_error_but_terminate_names_the_child() -> None:
    waiting = play(
        saga_of(SHIP),
        """
        start
          call ship action #1 to order-1~ship
        ship child needs an operator
          ship action WAITING
        """,
    )

    aborting = decide(structs.replace(waiting, abort_requested=True), Woken(at(2))).saga.intent("ship", ACTION)

    assert aborting.attempt == 2
    assert aborting.last_error == ""
    terminated = decide_command(waiting, Terminate(at=at(2), reason="")).saga
    assert terminated.dead_letters[0].last_error == "child saga order-1~ship had not ended"


def test_child_that_commits_despite_the_abort_is_compensated() -> None:
    """S4: the compensation is a child too, and its retry starts a new one."""
    play(
        saga_of(undone_by_child(SHIP)),
        """
        start
          call ship action #1 to order-1~ship
        abort
          accepted
        ship child runs
          saga COMPENSATING
          call ship action #2 to order-1~ship
        ship child COMMITTED
          ship action SUCCEEDED
          call ship compensation #1 to order-1~ship-undo
        ship compensation child runs
          ship compensation WAITING
        ship compensation report COMPENSATED
          ship compensation PARKED
          dead letter: ship compensation REFUSED
        wake
          saga COMPENSATION_FAILED
        retry ship compensation
          ship compensation PENDING
          saga COMPENSATING
          dead letter closed: ship compensation REFUSED
        ship compensation report COMPENSATED
          nothing
        wake
          call ship compensation #2 to order-1~ship-undo-2
        ship compensation report COMPENSATED from=order-1~ship-undo
          nothing
        ship compensation child COMMITTED
          ship compensation SUCCEEDED
          saga COMPENSATED
        """,
    )


def test_outage_does_not_end_the_wait_for_a_child() -> None:
    """S5: the stalled compensation of one item would otherwise let `pay` be undone while the other item runs."""
    play(
        saga_of(step("pay"), SHIP.fanned_out(2, lambda _: 2)),
        """
        start
          call pay action #1
        pay OK
          pay action SUCCEEDED
          call ship.0 action #1 to order-1~ship.0
          call ship.1 action #1 to order-1~ship.1
        ship.0 child COMMITTED
          ship.0 action SUCCEEDED
        abort
          accepted
        ship.1 child cannot abort
          ship action DROPPED
          saga COMPENSATING
          call ship.1 action #2 to order-1~ship.1
          call ship.0 compensation #1
        ship.1 child cannot abort
          ship.1 action WAITING
        [30s] ship.0 compensation not sent
          ship.0 compensation waits until 31s
        ship.1 report COMPENSATED
          ship.1 action REJECTED
        wake
          call ship.0 compensation #2
          call pay compensation #1
        """,
    )


def test_terminate_parks_a_read_only_child_too() -> None:
    """S4: the child keeps running, so the parent is not compensated."""
    play(
        saga_of(child(read("quote"))),
        """
        start
          call quote action #1 to order-1~quote
        quote child runs
          quote action WAITING
        terminate
          quote action PARKED
          saga COMPENSATION_FAILED, TERMINATED of the saga
          dead letter: quote action TERMINATED
        retry quote action
          quote action PENDING
          saga COMPENSATING
          dead letter closed: quote action TERMINATED
        wake
          call quote action #2 to order-1~quote
        quote child COMPENSATED
          quote action REJECTED
          saga COMPENSATED
        """,
    )


def test_parked_call_keeps_the_output_and_ignores_an_older_report() -> None:
    """S3, L1: the child has sent its last report, so the call must not wait for another."""
    saga = play(
        saga_of(child(pivot("ship"))),
        """
        start
          point of no return passed
          call ship action #1 to order-1~ship
        ship child runs
          ship action WAITING
        terminate
          ship action PARKED
          dead letter: ship action TERMINATED
        ship report COMMITTED
        retry ship action
          ship action PENDING
          dead letter closed: ship action TERMINATED
        ship report runs
          nothing
        wake
          call ship action #2 to order-1~ship
        ship report runs
          ship action waits until 7s
        wake
          call ship action #3 to order-1~ship
        ship child COMMITTED purged
          ship action SUCCEEDED
          saga COMMITTED
        """,
    )

    assert saga.intent("ship", ACTION).response == b"output"


@pytest.mark.invariant("S4")
def test_invalid_input_is_a_rejection() -> None:
    play(
        saga_of(SHIP),
        """
        start
          call ship action #1 to order-1~ship
        ship invalid input
          ship action REJECTED
          saga COMPENSATED, INVALID_INPUT of ship
        """,
    )


def test_invalid_input_after_an_unknown_start_is_unproven() -> None:
    """S4: a builder may have accepted the input before, and that insert may still commit."""
    play(
        saga_of(SHIP),
        """
        start
          call ship action #1 to order-1~ship
        adopt
          call ship action #2 to order-1~ship
        ship invalid input
          ship action REJECTED
          saga COMPENSATED, INVALID_INPUT of ship
          unproven: CHILD_NEVER_STARTED of ship
        """,
    )


@pytest.mark.invariant("S3")
def test_detached_and_best_effort_children_never_stop_the_parent() -> None:
    play(
        saga_of(child(retriable("audit"), detached=True), replace(child(retriable("mail")), best_effort=True)),
        """
        start
          point of no return passed
          call audit action #1 to order-1~audit
        audit child runs
          audit action SUCCEEDED
          call mail action #1 to order-1~mail
        mail child COMPENSATED
          mail action FAILED
          saga COMMITTED
        """,
    )


def test_compensated_parent_stays_due_while_a_child_runs() -> None:
    """L1: retention would otherwise remove it."""
    saga = play(
        saga_of(step("pay"), on_compensated=(child(retriable("apologize")),)),
        """
        start
          call pay action #1
        pay NOT_FOUND
          pay action REJECTED
          saga COMPENSATED, NOT_FOUND of pay
          call apologize action #1 to order-1~apologize
        apologize child runs
          apologize action WAITING
        """,
    )

    assert saga.due_time is not None


@pytest.mark.invariant("L2")
def test_nested_fan_outs_share_the_room_for_descendants() -> None:
    link = Parent(saga_id="root", step="order", is_awaited=False, room=7)
    fits, too_large = (with_links(saga_of(SHIP.fanned_out(1, lambda _, n=n: n)), link) for n in (3, 8))
    saga = play(
        fits,
        """
        start
          call ship.0 action #1 to order-1~ship.0
        """,
    )
    assert parent_link(saga, saga.intent("ship.0", ACTION)).room == 2

    play(
        too_large,
        """
        start
          saga COMPENSATED, TOO_MANY_CHILDREN of ship
        """,
    )


def test_long_ids_fit_the_limit_and_stay_distinct() -> None:
    ids = {derived_id("o" * MAX_ID_LENGTH, label, number) for label in ("ship", "ship-undo") for number in (1, 2)}
    assert [len(each) for each in ids] == [MAX_ID_LENGTH] * 4


def function_with_children(count, room):
    added = added_call(SHIP)
    steps = [structs.replace(added, name=f"ship{number}") for number in range(count)]
    saga = function_of()
    parent = Parent(saga_id="top", step="group", direction=ACTION, is_awaited=True, room=room)
    return with_links(structs.replace(saga, plan=saga.plan.extended(steps)), parent)


def room_of_step(saga, number):
    return parent_link(saga, SimpleNamespace(step=f"ship{number}", direction=ACTION)).room


def test_children_of_a_function_get_shrinking_shares_until_its_room_is_used() -> None:
    saga = function_with_children(58, room=84)
    assert [room_of_step(saga, number) for number in range(58)] == [21, 3, 2] + [1] * 55
    check_added_child(function_with_children(60, room=84), SHIP)

    with pytest.raises(CommandRefusedError, match="has used its share"):
        check_added_child(function_with_children(61, room=84), SHIP)


def test_a_late_child_of_a_function_takes_as_many_lines_as_an_early_one() -> None:
    costs = set()
    for count in (150, 1_850):
        saga = function_with_children(count, room=100_000)
        with counting_lines() as lines:
            check_added_child(saga, SHIP)
            room_of_step(saga, count - 1)
        costs.add(lines.count)
    assert len(costs) == 1
