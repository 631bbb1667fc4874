"""The fault matrix keeps the promise of a step's `settle_delay`."""

from datetime import timedelta

import grpc
import pytest

from amends import Rejected, RunningSaga, Saga, Service, StepGivenUp, current_step
from tests.sdk.testing.renewals import DAY, Bill, charge, matrix_of, reserve, seats

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time, pytest.mark.slow]

DELAY = timedelta(minutes=1)
flows = Service("renewals.Settled", barrier=False)


@flows.step
async def find_seat(bill: Bill) -> None:
    if current_step().action_key not in seats:
        raise Rejected("no seat", code=grpc.StatusCode.NOT_FOUND)


@flows.step
async def find_nothing(bill: Bill) -> None:
    raise Rejected("no seat", code=grpc.StatusCode.NOT_FOUND)


@flows.saga(timeout=DAY)
async def fallback(saga: RunningSaga, bill: Bill) -> None:
    try:
        await saga.try_call("seat", reserve(bill), lookup=find_seat, settle_delay=DELAY)
    except StepGivenUp:
        await saga.call("standing", reserve(bill))
    await saga.pivot("pay", charge(bill))


def declared(lookup):
    saga = Saga("declared", input=Bill)
    saga.step("seat", reserve(saga.input), lookup=lookup, settle_delay=DELAY)
    saga.pivot("pay", charge(saga.input))
    return saga


def run(saga, fault):
    matrix = matrix_of(saga, flows)
    return matrix.run(next(case for case in matrix.cases() if (case.step, case.fault) == ("seat", fault)))


@pytest.mark.parametrize("fault", ["late-arrival", "request-always-lost"])
@pytest.mark.parametrize("saga", [fallback, declared(find_seat)], ids=["function", "declared"])
def test_a_step_that_its_lookup_rules_out_needs_no_compensation(saga, fault):
    result = run(saga, fault)
    assert result.consistent, result.report()
    assert "unproven" in result.end


def test_a_lookup_that_overlooks_the_work_is_still_found():
    assert not run(declared(find_nothing), "reply-always-lost").consistent
