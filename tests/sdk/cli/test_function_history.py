"""A function's rows keep their order, and only the healthy turns of a loop fold."""

import random

import pytest

from amends.cli.operator.functions import Details
from amends.cli.operator.history import Milestone
from amends.cli.operator.labels import intent_state
from amends.cli.operator.summary import MAX_ROWS, Fold, has_failed, summarize
from amends.cli.operator.timeline import timeline
from amends.v1 import saga_pb2
from amends.v1.saga_pb2 import DIRECTION_ACTION, Attempt, Intent, Saga


def call(step, state=Intent.STATE_SUCCEEDED, **fields):
    return Intent(step=step, direction=DIRECTION_ACTION, state=state, method="a.B/C", **fields)


def wait(step, state, *, ends_at=0):
    return Intent(step=step, direction=DIRECTION_ACTION, state=state, update_time={"seconds": ends_at})


def function(intents, **fields):
    """Each intent begins a second after the one before it."""
    for number, intent in enumerate(intents, 1):
        intent.create_time.seconds = number
    return Saga(function=True, intents=intents, **fields)


def names(summary):
    return [row.text if isinstance(row, Milestone) else getattr(row, "step", None) or row.size for row in summary.rows]


def test_a_wait_stands_where_it_ended_and_an_open_one_last():
    intents = [wait("cancel-1", Intent.STATE_WAITING), wait("stop-1", Intent.STATE_SUCCEEDED, ends_at=3)]
    saga = function([*intents, call("first"), call("second")])
    saga.intents[1].update_time.nanos = 1_000

    assert names(summarize(saga)) == ["first", "stop-1", "second", "cancel-1"]


def test_a_clock_that_is_behind_does_not_reorder_calls():
    saga = function([call("first"), call("second")])
    saga.intents[1].create_time.seconds = 0

    assert names(summarize(saga)) == ["first", "second"]


def test_an_open_pivot_has_not_yet_passed_the_point_of_no_return():
    saga = function([call("pay", Intent.STATE_PENDING)], point_of_no_return_step="pay", pivot_open=True)

    assert names(summarize(saga)) == ["point of no return, if pay succeeds", "pay"]


@pytest.mark.parametrize(("taken_at", "rows"), [(2, ["work", "paid-1"]), (9, ["work", "paid-queued-1", "paid-1"])])
def test_an_early_signal_has_a_row_only_if_it_had_to_wait(taken_at, rows):
    steps = ("paid-queued-1", "paid-1")
    saga = function([call("work"), *(wait(step, Intent.STATE_SUCCEEDED, ends_at=taken_at) for step in steps)])

    assert names(summarize(saga)) == rows


def run(number, *, fails_at=None):
    ending = {"end_time": {"seconds": fails_at or number}, "error_reason": "FUNCTION_RAISED" if fails_at else ""}
    return Attempt(number=number, outcome=saga_pb2.OUTCOME_SUCCEEDED, start_time={"seconds": number}, **ending)


def test_failed_runs_share_a_row_at_the_time_of_their_failure():
    """The ledger has dropped the healthy launches that followed them."""
    launch = call("amends_run", Intent.STATE_WAITING, attempts=[run(1, fails_at=3), run(2, fails_at=4), run(90)])
    saga = function([launch, call("before"), call("after")])
    saga.intents[2].create_time.seconds = 5

    summary = summarize(saga)

    assert names(summary) == ["before", "amends_run", "after"]
    assert [attempt.number for attempt in summary.intents[1].attempts] == [1, 2]
    assert len(saga.intents[0].attempts) == 3


def test_a_launch_before_its_worker_has_registered_is_no_failure():
    not_sent = [Attempt(number=number, outcome=saga_pb2.OUTCOME_NOT_SENT, end_time={}) for number in (1, 2)]
    launch = call("amends_run", Intent.STATE_WAITING, attempts=[*not_sent, run(3)], last_error="no participant")

    assert names(summarize(function([launch, call("first")]))) == ["the function waits for a worker", "first"]


def test_a_failed_run_precedes_the_abort_that_ends_its_saga():
    launch = call("amends_run", Intent.STATE_DROPPED, attempts=[run(1, fails_at=3)], last_error="KeyError")
    launch.update_time.seconds = 9
    summary = summarize(function([launch], failure={"reason": "ABORTED", "failure_time": {"seconds": 9}}))

    assert names(summary) == ["amends_run", "rollback begins: ABORTED"]
    assert summary.intents[0].last_error == "KeyError"


def test_a_dead_letter_is_drawn_between_the_attempts_that_it_separates_and_each_keeps_its_cause():
    times = [{"start_time": {"seconds": at}, "end_time": {"seconds": at + 1}} for at in (1, 8)]
    refused = Attempt(number=1, outcome=saga_pb2.OUTCOME_REJECTED, error_reason="NO_TAX", **times[0])
    invoice = call("invoice", attempts=[refused, Attempt(number=2, outcome=saga_pb2.OUTCOME_SUCCEEDED, **times[1])])
    letter = {"step": "invoice", "direction": DIRECTION_ACTION, "open_time": {"seconds": 2}, "last_error": "no tax id"}
    saga = function([invoice], dead_letters=[letter])

    lanes = timeline(saga, 10_000_000, summarize(saga)).lanes

    assert [(lane.number, lane.cause) for lane in lanes] == [("#1", "NO_TAX"), ("!", "no tax id"), ("#2", "")]


def test_a_failure_interrupts_a_fold_and_keeps_its_neighbours():
    turns = [
        call(f"pay_{number}", Intent.STATE_REJECTED if number == 20 else Intent.STATE_SUCCEEDED) for number in range(40)
    ]

    shown = names(summarize(function(turns)))

    assert shown == ["pay_0", "18 x pay", "pay_19", "pay_20", "pay_21", "17 x pay", "pay_39"]


def test_a_refused_question_does_not_fold():
    intents = []
    for number in range(1, 41):
        reply = call(f"buy__reply_{number}")
        reply.method = "a.B/AmendsReplyToBuy"
        intents += [wait(f"buy-{number}", Intent.STATE_SUCCEEDED), reply]

    summary = summarize(function(intents), details=Details({"buy__reply_20": {"reason": "BANNED", "message": "no"}}))

    assert names(summary)[3:6] == ["buy__reply_19", "buy-20", "buy__reply_20"]
    assert summary.signals["buy-20"].text == "refused with BANNED: no"


def test_made_up_names_fold_by_their_method():
    saga = function([call(f"pay_{number}_x") for number in range(2_000)])

    assert len(summarize(saga).rows) == 3


def test_an_outage_of_parallel_steps_folds_into_a_row_that_names_it():
    saga = function([call(f"pay_{number}", Intent.STATE_PARKED) for number in range(2_000)])

    assert names(summarize(saga)) == ["pay_0", "1,998 x pay (needs an operator)", "pay_1999"]


@pytest.mark.parametrize("seed", range(20))
def test_folding_loses_no_row_moves_none_and_mixes_no_failure_with_a_success(seed):
    rng = random.Random(seed)
    states = [Intent.STATE_SUCCEEDED] * 30 + [Intent.STATE_REJECTED]
    count = rng.choice([MAX_ROWS // 2, MAX_ROWS * 10])
    saga = function([call(f"{rng.choice('abc')}_{number}", rng.choice(states)) for number in range(count)])

    summary = summarize(saga)

    unfolded = [intent for row in summary.rows for intent in (row.intents if isinstance(row, Fold) else [row])]
    assert unfolded == list(saga.intents)
    assert summary.folds
    assert not any(has_failed(intent) for fold in summary.folds for intent in fold.intents)


@pytest.mark.parametrize(
    ("attempts", "state"),
    [
        ([], "NOT_SENT"),
        ([{"outcome": saga_pb2.OUTCOME_NOT_SENT}], "NOT_SENT"),
        ([{"outcome": saga_pb2.OUTCOME_UNKNOWN}, {"outcome": saga_pb2.OUTCOME_NOT_SENT}], "GIVEN_UP"),
        ([{"outcome": saga_pb2.OUTCOME_WIRING_FAULT}], "GIVEN_UP"),
        ([{"outcome": saga_pb2.OUTCOME_UNKNOWN, "status_code": "UNKNOWN", "error_reason": "DECLINED"}], "REJECTED"),
        ([{"outcome": saga_pb2.OUTCOME_NOT_SENT}, {"outcome": saga_pb2.OUTCOME_REJECTED_SEALED}], "REJECTED"),
    ],
)
def test_a_step_is_called_rejected_only_if_its_participant_has_said_so(attempts, state):
    intent = call("pay", Intent.STATE_REJECTED, attempts=[Attempt(**fields) for fields in attempts])

    assert intent_state(intent) == state
