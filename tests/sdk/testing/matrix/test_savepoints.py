"""The fault matrix fails each step of a savepoint, and reaches the code after it."""

from contextlib import suppress
from datetime import timedelta

import pytest

from amends import Retry, RunningSaga, Service, StepFailed
from tests.sdk.testing.renewals import DAY, Bill, charge, matrix_of, reserve

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]

BRIEF = Retry(total_timeout=timedelta(seconds=30))

flows = Service("renewals.Savepoints")


@flows.saga(timeout=DAY)
async def switch(saga: RunningSaga, bill: Bill) -> None:
    async with saga.savepoint() as old:
        await saga.call("seat", reserve(bill))
    await saga.pivot("pay", charge(bill))

    with suppress(StepFailed):
        async with saga.savepoint():
            async with saga.savepoint() as option:
                await saga.call("option", reserve(bill), retry=BRIEF)
            await saga.call("seat", reserve(bill), retry=BRIEF)
        await option.compensate()
        await old.compensate()


MATRIX = matrix_of(switch, flows)


@pytest.mark.parametrize(
    "case",
    [
        "switch/seat_2-rejected/amends_run/action/replayed",
        "switch/option/compensation/reply-lost",
        "switch/option/compensation/refused-until-parked",
    ],
)
def test_switch_keeps_exactly_one_seat(case):
    result = MATRIX.run(case)
    assert (result.met, result.findings, result.warnings) == (True, (), ()), result.report()
