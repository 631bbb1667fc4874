"""The matrix lets a `repair_timeout` expire, and has further cases that retry the saga and require its commit."""

from contextlib import suppress
from datetime import timedelta

import pytest

from amends import Guarantee, RunningSaga, Saga, Service, StepRejected
from amends.testing import FaultMatrix
from tests.support.faults.box_office import BoxOffice, Order, Ticket

OPTIONS = {"timeout": timedelta(minutes=10), "repair_timeout": timedelta(days=30)}
OFFICE = BoxOffice()
FUNCTIONS = Service("tickets.Functions", barrier=False)


def declared(name="sale", *, step_options=frozendict(), **options):
    saga = Saga(name, input=Order, **options)
    saga.step("seat", OFFICE.book(Ticket("seat")), **step_options)
    saga.step("card", OFFICE.book(Ticket("card")))
    return saga


def parent_of(child, **options):
    saga = Saga("parent", input=Order, **options)
    saga.pivot("sale", child(saga.input))
    return saga


@FUNCTIONS.saga(**OPTIONS)
async def in_savepoint(saga: RunningSaga, order: Order) -> None:
    async with saga.savepoint():
        await saga.call("seat", OFFICE.book(Ticket(order.seat)))
        await saga.call("card", OFFICE.book(Ticket(order.card)))


@FUNCTIONS.saga(**OPTIONS)
async def with_fallback(saga: RunningSaga, order: Order) -> None:
    await saga.call("seat", OFFICE.book(Ticket(order.seat)))
    with suppress(StepRejected):
        await saga.call("card", OFFICE.book(Ticket(order.card)))
        return
    await saga.call("other_card", OFFICE.book(Ticket("card-2")))


class World(BoxOffice):
    def participants(self):
        return {"office": [self.service, FUNCTIONS]}


def matrix_of(saga, **options):
    return FaultMatrix(saga, input=Order(), world=lambda: World(**options).world())


def retried_faults(saga):
    return {case.fault for case in matrix_of(saga).cases(discover=False) if case.fault.endswith("-then-retried")}


def test_only_a_saga_with_the_option_has_cases_with_a_retry():
    assert retried_faults(declared()) == set()
    assert {fault.removesuffix("-then-retried") for fault in retried_faults(declared(**OPTIONS))} == {
        *("rejected", "sealed-rejection", "request-always-lost", "reply-always-lost", "late-arrival"),
        *("participant-always-dies", "down-until-timeout", "timeout-during"),
    }


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["sealed-rejection", "reply-always-lost", "down-until-timeout"])
def test_saga_rolls_back_without_a_retry_and_commits_with_one(fault):
    matrix = matrix_of(declared(**OPTIONS))

    expired = matrix.run(f"sale/card/action/{fault}")
    retried = matrix.run(f"sale/card/action/{fault}-then-retried")

    assert (expired.findings, retried.findings) == ((), ())
    assert expired.end.startswith("COMPENSATED")
    assert "operator" not in expired.end
    assert retried.met
    assert retried.end == "COMMITTED"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("saga", "name"),
    [
        (in_savepoint, "in_savepoint/card/action/sealed-rejection-then-retried"),
        (with_fallback, "with_fallback/card-rejected/other_card/action/sealed-rejection-then-retried"),
        (parent_of(declared(), **OPTIONS), "parent/sale/action/rolled-back-then-retried"),
        (parent_of(declared(**OPTIONS)), "parent/sale~card/action/sealed-rejection-then-retried"),
        (parent_of(declared(**OPTIONS), **OPTIONS), "parent/sale/action/rolled-back-then-retried"),
    ],
    ids=["savepoint", "fallback", "parent", "child", "both"],
)
def test_retry_commits_a_function_or_a_family(saga, name):
    result = matrix_of(saga).run(name)

    assert result.findings == ()
    assert result.met
    assert result.end.startswith("COMMITTED")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("saga", "name"),
    [
        (with_fallback, "with_fallback/card/action/sealed-rejection-then-retried"),
        (declared(**OPTIONS, final_reasons=["FAULT_MATRIX"]), "sale/card/action/sealed-rejection-then-retried"),
        (
            declared(**OPTIONS, step_options={"guarantee": Guarantee.NONE}),
            "sale/seat/action/request-always-lost-then-retried",
        ),
    ],
    ids=["caught", "final", "not_repeatable"],
)
def test_case_is_skipped_if_there_is_nothing_to_retry_safely(saga, name):
    result = matrix_of(saga).run(name)

    assert result.findings == ()
    assert not result.met


@pytest.mark.slow
def test_handler_that_cannot_go_on_after_a_retry_is_found():
    result = matrix_of(declared(**OPTIONS), bug="fails-a-retry").run("sale/card/action/reply-always-lost-then-retried")

    assert "this fault must lead to COMMITTED, and the saga is COMPENSATED" in result.findings


@pytest.mark.exhaustive
@pytest.mark.parametrize("saga", [declared(**OPTIONS), in_savepoint], ids=["declared", "function"])
def test_correct_saga_passes_every_case(saga):
    matrix = matrix_of(saga)
    results = map(matrix.run, matrix.cases())

    assert [(result.case.name, result.findings) for result in results if not result.consistent] == []
