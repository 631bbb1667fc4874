"""The matrix reports each argument, case and error that it cannot use."""

import asyncio
import sqlite3
import time
from contextlib import asynccontextmanager, closing, nullcontext, suppress

import pytest

from amends import Committed, DefinitionError, Saga, is_set, not_
from amends.testing import FaultMatrix, Scenario, Trait, monotonic, run
from amends.testing._matrix.advice import CLOCK
from amends.testing._matrix.running.concurrent import ONE_REPLICA, ONE_WRITER
from tests.sdk.testing import office as one_step
from tests.sdk.testing.matrix.sales import sale
from tests.sdk.testing.office import Theatre, two_sales
from tests.support.faults.box_office import BoxOffice, Order, Ticket, book, look, office


def test_forbid_takes_one_trait():
    assert FaultMatrix(sale, input=Order(), world=office(), forbid=Trait.PARKED).forbid == {Trait.PARKED}


def test_unknown_trait_is_refused():
    with pytest.raises(DefinitionError, match="forbid= takes"):
        FaultMatrix(sale, input=Order(), world=office(), forbid=["parkd"])
    with pytest.raises(DefinitionError, match="forbid= takes"):
        FaultMatrix.concurrent(sale, inputs=[Order(), Order()], world=office(), forbid=["parkd"])


def test_metadata_of_concurrent_programs_is_refused():
    async def program(client, world): ...

    with pytest.raises(DefinitionError, match="metadata= applies only to declared sagas"):
        FaultMatrix.concurrent([program, program], world=office(), metadata={"tenant": "a"})


@pytest.mark.slow
def test_scenario_cannot_hide_the_cases_of_a_path():
    trip = Saga("trip", input=Order)
    train = trip.read_only("train", look(Ticket()), best_effort=True)
    trip.step("bus", book(Ticket("seat")), when=not_(is_set(train.response)))
    scenario = Scenario("train-rejected", expect=Committed)
    matrix = FaultMatrix(trip, input=Order(), world=lambda: BoxOffice(()).world(), scenarios=[scenario])
    with pytest.raises(DefinitionError, match="has the name of one of the matrix's paths"):
        matrix.run(matrix.cases()[-1])


@pytest.mark.slow
def test_path_on_which_the_saga_never_ends_has_a_failing_case():
    trip = Saga("trip", input=Order)
    train = trip.read_only("train", look(Ticket()), best_effort=True)
    trip.retriable("bus", book(Ticket("bus")), when=not_(is_set(train.response)))
    matrix = FaultMatrix(trip, input=Order(), world=lambda: BoxOffice((), sold_out=["bus"]).world())
    assert "never ends" in matrix.run("trip/train-rejected/no-fault").report()


def test_world_cannot_suppress_the_error_of_a_run():
    @asynccontextmanager
    async def world():
        with suppress(Exception):
            yield object()

    with pytest.raises(DefinitionError, match=r"the world suppressed an error.*participants"):
        FaultMatrix(sale, input=Order(), world=world).run("sale/no-fault")


def test_check_with_a_yield_fails():
    class Yielding(BoxOffice):
        def check(self, end):
            yield "a seat is lost"

    result = FaultMatrix(sale, input=Order(), world=lambda: Yielding().world()).run("sale/no-fault")
    assert result.findings == ("World.check has a `yield`, so it checked nothing; use `assert`",)


def query_sqlite():
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("SELECT 1")


@pytest.mark.parametrize(("work", "notes"), [(query_sqlite, (ONE_WRITER,)), (int, ())])
def test_concurrent_matrix_says_that_sqlite_hides_lost_updates(work, notes):
    result = two_sales(work).run("sale/no-fault")
    assert result.consistent, result.report()
    assert result.notes == notes


def test_skipped_case_on_two_replicas_has_its_reason():
    assert two_sales(int).run("sale/no-fault-on-two-replicas").skip_reason == ONE_REPLICA


@pytest.mark.slow
def test_event_loop_clock_in_a_def_step_gets_advice():
    service, saga = one_step.office_of(lambda: asyncio.get_running_loop().time(), {})
    matrix = FaultMatrix(saga, input=one_step.Order(), world=lambda: nullcontext(Theatre(service)))
    assert CLOCK in matrix.run("sale/no-fault").report()


@pytest.mark.virtual_time
def test_monotonic_is_virtual_in_any_thread_of_a_run_and_real_afterwards():
    async def main():
        await asyncio.sleep(3_600)
        return await asyncio.get_running_loop().run_in_executor(None, monotonic)

    assert run(main) == 3_600
    assert time.monotonic() <= monotonic() <= time.monotonic()
