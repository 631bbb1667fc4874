"""The fault matrix finds a lost update between sagas, and raises no false alarm for sagas with locks."""

from contextlib import nullcontext
from dataclasses import dataclass
from datetime import timedelta

import pytest

from amends import Committed, Compensated, Saga, Service
from amends.cli.commands.check import checked_definition
from amends.testing import FaultMatrix, Rehearsal, run

pytestmark = pytest.mark.unit

NO_WAIT = timedelta(0)


@dataclass
class Deposit:
    account: str
    amount: int
    before: int = 0


@dataclass
class Receipt:
    pass


till = Service("locks.Till", barrier=False)
balances = {}


@till.step
async def read(deposit: Deposit) -> Deposit:
    return Deposit(deposit.account, deposit.amount, before=balances[deposit.account])


@till.step
async def write(deposit: Deposit) -> None:
    balances[deposit.account] = deposit.before + deposit.amount


@write.compensate
async def restore(deposit: Deposit, response: None) -> None:
    balances[deposit.account] = deposit.before


def deposit_saga(*, has_lock=True, waits=False, **options):
    saga = Saga("deposit", input=Deposit, **options)
    if has_lock:
        saga.lock("account", saga.input.account)
    if waits:
        saga.wait_for("receipt", Receipt)
    balance = saga.read_only("read", read(saga.input))
    saga.step("write", write(balance.response))
    saga.pivot("confirm", read(saga.input))
    return saga


class Till:
    """A world that keeps the results of each run in `history`."""

    replicas = 1

    def __init__(self, amounts, history):
        self._amounts = amounts
        self._history = history
        balances["a"] = 0

    def participants(self):
        return {"till": [till]}

    def check_all(self, ends):
        self._history.append(ends)
        paid = [amount for amount, end in zip(self._amounts, ends, strict=True) if isinstance(end, Committed)]
        assert balances["a"] == sum(paid), "an update was lost"


def concurrent(saga, amounts=(10, 3), **options):
    """Return the matrix, and the list that gets the results of its runs."""
    history = []
    inputs = [Deposit("a", amount) for amount in amounts]
    matrix = FaultMatrix.concurrent(saga, inputs=inputs, world=lambda: nullcontext(Till(amounts, history)), **options)
    return matrix, history


def assert_passes(matrix, cases):
    assert cases
    for case in cases:
        result = matrix.run(case)
        assert result.consistent, result.report()


def test_lost_update_is_found_without_a_lock():
    matrix, _ = concurrent(deposit_saga(has_lock=False))
    assert "an update was lost" in matrix.run("deposit/no-fault").findings[0]


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("saga", "signals"),
    [
        pytest.param(deposit_saga(), {}, id="waiting"),
        pytest.param(deposit_saga(lock_timeout=NO_WAIT), {}, id="refusing"),
        pytest.param(deposit_saga(waits=True), {"receipt": Receipt()}, id="signal"),
    ],
)
def test_no_update_is_lost_with_a_lock(saga, signals):
    matrix, _ = concurrent(saga, signals=signals)
    assert_passes(matrix, matrix.cases())


@pytest.mark.slow
def test_each_saga_starts_first_in_some_run():
    matrix, history = concurrent(deposit_saga(lock_timeout=NO_WAIT), amounts=(10, 3, 1))
    assert matrix.run("deposit/no-fault").consistent
    commits = {tuple(isinstance(end, Committed) for end in ends) for ends in history}
    reasons = {end.failure.reason for ends in history for end in ends if isinstance(end, Compensated)}
    assert commits == {(True, False, False), (False, True, False), (False, False, True)}
    assert reasons == {"LOCK_TIMED_OUT"}


@pytest.mark.slow
def test_saga_rolls_back_both_before_and_after_the_other():
    matrix, history = concurrent(deposit_saga(lock_timeout=NO_WAIT))
    result = matrix.run("deposit/saga-1-rolls-back")
    assert result.consistent
    assert result.met
    assert {first.failure.reason for first, _ in history} == {"FAULT_MATRIX", "LOCK_TIMED_OUT"}


@pytest.mark.slow
def test_refused_saga_may_run_the_steps_that_need_no_lock():
    saga = Saga("deposit", input=Deposit, lock_timeout=NO_WAIT)
    saga.lock("account", saga.input.account)
    saga.undo_only("intake", read(saga.input))
    saga.step("write", write(saga.input))
    saga.on_compensated("notify", read(saga.input))
    matrix, history = concurrent(saga)
    assert_passes(matrix, [matrix.case("deposit/no-fault")])
    assert all({type(end) for end in ends} == {Committed, Compensated} for ends in history)


def test_timeline_shows_a_waiter_instead_of_its_dropped_first_call():
    async def rehearse():
        balances["a"] = 0
        async with Rehearsal({"till": [till]}) as rehearsal:
            await rehearsal.client.start(deposit_saga(waits=True), Deposit("a", 1), saga_id="holder")
            end = await rehearsal.run(deposit_saga(lock_timeout=timedelta(minutes=5)), Deposit("a", 1), saga_id="late")
        return end, rehearsal

    end, rehearsal = run(rehearse)
    assert end.failure.reason == "LOCK_TIMED_OUT"
    assert end.failure.metadata["saga_id"] == "holder"
    assert "late waits for its locks" in rehearsal.timeline()
    assert "read/action" not in rehearsal.timeline()
    assert rehearsal.warnings == []


class AnyBalance:
    def __init__(self):
        balances["a"] = 0

    def participants(self):
        return {"till": [till]}

    def check(self, end):
        """Only the matrix's own checks matter."""


def parent_of_rivals():
    """The second child waits ten minutes for the first, and has only one minute of its own."""
    slow = Saga("slow", input=Deposit)
    slow.lock("account", slow.input.account)
    slow.sleep("nap", timedelta(minutes=10))
    quick = Saga("quick", input=Deposit, timeout=timedelta(minutes=1), lock_timeout=timedelta(hours=1))
    quick.lock("account", quick.input.account)
    quick.step("write", write(quick.input))
    parent = Saga("parent", input=Deposit)
    parent.read_only("first", slow(parent.input))
    parent.step("second", quick(parent.input), after=[]).compensated_by(write(parent.input))
    return parent


def parent_of_successor():
    """The detached child waits for its parent's lock."""
    parent = Saga("parent", input=Deposit)
    parent.lock("account", parent.input.account)
    parent.retriable("next", deposit_saga().detached(parent.input))
    parent.retriable("write", write(parent.input))
    return parent


SAGAS = [
    pytest.param(lambda: deposit_saga(lock_timeout=NO_WAIT), id="alone"),
    pytest.param(parent_of_rivals, id="awaited children"),
    pytest.param(parent_of_successor, id="detached child"),
]


@pytest.mark.exhaustive
@pytest.mark.parametrize("build", SAGAS)
def test_matrix_of_one_saga_raises_no_false_alarm(build):
    matrix = FaultMatrix(build(), input=Deposit("a", 1), world=lambda: nullcontext(AnyBalance()))
    assert_passes(matrix, matrix.cases())


@pytest.mark.slow
def test_deadline_of_a_child_counts_from_its_grant():
    matrix = FaultMatrix(parent_of_rivals(), input=Deposit("a", 1), world=lambda: nullcontext(AnyBalance()))
    result = matrix.run("parent/second~write/action/down-until-timeout")
    assert result.consistent, result.report()
    assert result.met


@pytest.mark.parametrize("build", SAGAS)
def test_dry_run_refuses_nothing(build):
    checked = checked_definition(build().definition(), "test")
    assert not checked.faults
    assert not [warning for warning in checked.explanation.warnings if "fails whenever" in str(warning)]
