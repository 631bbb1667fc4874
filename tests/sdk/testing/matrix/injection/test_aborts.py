"""The matrix aborts a saga during a slow call, and at a wait that gets no signal."""

from contextlib import nullcontext
from datetime import timedelta

import pytest

from amends import Committed, RunningSaga, Service, Signal
from amends.testing import FaultMatrix

pytestmark = pytest.mark.slow

MOVE = Signal("move", str)
PAUSE = Signal("pause", str)


def matrix_of(moves, *, awaited=(MOVE,), reopens_account=False):
    service = Service("aborts.School", barrier=False)
    accounts = {}

    @service.step
    async def create(name: str) -> None:
        accounts[name] = "A"

    @create.compensate
    async def delete(name: str) -> None:
        accounts.pop(name, None)

    @service.step(compensation=False)
    async def update(name: str, cohort: str) -> None:
        if reopens_account or name in accounts:
            accounts[name] = cohort

    @service.saga(timeout=timedelta(days=1), signals=awaited)
    async def enrol(saga: RunningSaga, name: str) -> None:
        await saga.call(create(name))
        while event := await saga.receive(*awaited, timeout=timedelta(minutes=5)):
            await saga.try_call(update(name, event.value))

    class School:
        def __init__(self):
            accounts.clear()

        def participants(self):
            return {"school": [service]}

        async def check(self, end):
            assert bool(accounts) == isinstance(end, Committed)

    return FaultMatrix(enrol("Ada"), world=lambda: nullcontext(School()), signals={MOVE: moves})


@pytest.mark.parametrize("has_bug", [False, True])
def test_slow_call_without_a_compensation_lands_after_the_abort(has_bug):
    matrix = matrix_of(["B"], reopens_account=has_bug)

    result = matrix.run("enrol/update/action/abort-then-late-arrival")

    assert result.met
    assert result.end.startswith("COMPENSATED")
    assert result.consistent != has_bug, result.report()


@pytest.mark.parametrize(("moves", "awaited"), [([], [MOVE]), (["B"], [MOVE, PAUSE]), (["B", "C"], [MOVE])])
def test_sample_aborts_at_the_wait_after_the_last_signal(moves, awaited):
    matrix = matrix_of(moves, awaited=awaited)
    name = f"enrol/move-{len(moves) + 1}/signal/abort-while-waiting"

    result = matrix.run(name)

    assert name in {case.name for case in matrix.sample()}
    assert result.met
    assert result.end.startswith("COMPENSATED")
    assert result.consistent, result.report()
