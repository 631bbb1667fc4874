"""The fault matrix repeats no call that has `Guarantee.NONE`, so a step that ignores keys can pass it."""

from contextlib import nullcontext
from datetime import timedelta

import pytest

from amends import Committed, Guarantee, Rejected, RunningSaga, Saga, Service
from amends.testing import FaultMatrix, Trait
from tests.sdk.testing.renewals import Bill

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time, pytest.mark.slow, pytest.mark.invariant("S16")]

vendor = Service("unrepeatable.Vendor", barrier=False, guarantee=Guarantee.NONE)
work = []


@vendor.step
async def reserve(bill: Bill) -> None:
    if "release" in work:
        raise Rejected("released", sealed=True)
    work.append("reserve")


@reserve.compensate
async def release(bill: Bill) -> None:
    if bill.text == "stuck":
        raise ConnectionError
    work.append("release")


@vendor.step
async def charge(bill: Bill) -> None:
    work.append("charge")


@vendor.step
async def mail(bill: Bill) -> None:
    work.append("mail")


@vendor.saga(timeout=timedelta(minutes=10))
async def function(saga: RunningSaga, bill: Bill) -> None:
    await saga.call(reserve(bill))
    await saga.pivot(charge(bill))
    await saga.retriable(mail(bill))


declared = Saga("declared", input=Bill)
declared.step("reserve", reserve(declared.input))
declared.pivot("charge", charge(declared.input))
declared.retriable("mail", mail(declared.input))


class World:
    def __init__(self):
        work.clear()

    def participants(self):
        return {"vendor": [vendor]}

    async def check(self, end):
        if isinstance(end, Committed):
            assert work == ["reserve", "charge", "mail"]
        else:
            assert work in ([], ["release"], ["reserve", "release"])


def matrix_of(saga, text="seat", **options):
    return FaultMatrix(saga, input=Bill(text), world=lambda: nullcontext(World()), **options)


def run(matrix, step, call, fault):
    return matrix.run(
        next(case for case in matrix.cases() if (case.step, case.call, case.fault) == (step, call, fault))
    )


@pytest.mark.parametrize("saga", [declared, function], ids=["declared", "function"])
def test_no_case_raises_a_false_alarm(saga):
    matrix = matrix_of(saga)

    results = [matrix.run(case) for case in matrix.cases()]

    assert [result.report() for result in results if not result.consistent] == []
    assert not any(result.met for result in results if result.case.fault.startswith("duplicate"))


def test_matrix_that_forbids_an_operator_reports_the_parked_pivot():
    result = run(matrix_of(declared, forbid=[Trait.PARKED]), "charge", "action", "reply-lost")

    assert result.findings == ("the saga needed an operator, which this matrix forbids",)


def test_compensation_that_always_fails_is_still_reported():
    assert not run(matrix_of(declared, "stuck"), "charge", "action", "rejected").consistent
