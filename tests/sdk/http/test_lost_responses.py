"""With `api=Guarantee.KEY`, a compensation that takes `response: T` gets it even if the reply was lost."""

from contextlib import nullcontext
from dataclasses import dataclass
from datetime import timedelta
from itertools import chain, repeat
from unittest.mock import AsyncMock

import grpc
import httpx
import pytest

from amends import (
    Committed,
    Compensated,
    CompensationFailed,
    DefinitionError,
    Guarantee,
    Rejected,
    Retry,
    RunningSaga,
    Saga,
    Service,
)
from amends.http import send
from amends.testing import FaultMatrix, FunctionFailedError, Rehearsal, Scenario, run

pytestmark = pytest.mark.virtual_time


@dataclass
class Item:
    name: str = "tea"


class Kitchen:
    """An API that works once for each key. Its first `silent_count` answers to an order are lost.

    It refuses the next `busy_count` requests, as if the first were still running.
    """

    def __init__(self, *, is_blocking=False, status=200, checks_stock=False, silent_count=0, busy_count=0, sealed=None):
        self.meals = {}
        self.status = status
        self.silent_count = silent_count
        self.busy_count = busy_count
        self.order_count = 0
        self.service = Service("lost.Kitchen", api=Guarantee.KEY)
        client_class = httpx.Client if is_blocking else httpx.AsyncClient
        api = client_class(base_url="https://kitchen.example", transport=httpx.MockTransport(self.answer))

        async def order_async(dish: str) -> int:
            if checks_stock:
                await send(api, "GET", "/stock", rejected={404: "SOLD_OUT"})
            return (await send(api, "POST", "/meals", json=dish, rejected={422: "SOLD_OUT"}, sealed=sealed)).json()

        async def cancel_async(response: int) -> None:
            await send(api, "DELETE", f"/meals/{response}")

        def order_blocking(dish: str) -> int:
            return send(api, "POST", "/meals", json=dish, rejected={422: "SOLD_OUT"}, sealed=sealed).json()

        def cancel_blocking(response: int) -> None:
            send(api, "DELETE", f"/meals/{response}")

        self.order = self.service.step(order_blocking if is_blocking else order_async)
        self.order.compensate(cancel_blocking if is_blocking else cancel_async)

    def answer(self, request):
        if request.method == "GET":
            return httpx.Response(404 if self.meals else 200)
        if request.method == "DELETE":
            key = list(self.meals)[int(request.url.path.removeprefix("/meals/"))]
            self.meals[key] = "cancelled"
            return httpx.Response(200)

        self.order_count += 1
        key = request.headers["Idempotency-Key"]
        if self.status == 200:
            self.meals.setdefault(key, "ordered")
        if self.silent_count:
            self.silent_count -= 1
            raise httpx.ReadTimeout("no answer")
        if self.busy_count:
            self.busy_count -= 1
            return httpx.Response(422)
        return httpx.Response(self.status, json=list(self.meals).index(key) if self.meals else None)

    def participants(self):
        return {"kitchen": [self.service]}

    def check(self, end):
        assert list(self.meals.values()).count("ordered") == isinstance(end, Committed)

    def dine(self, *, is_declared=True, allow_failed_runs=False, **options):
        options = {"retry": Retry(maximum_attempts=1), **options}
        declared = Saga("dinner", input=Item)
        declared.step("meal", self.order("soup"), **options)

        @self.service.saga(timeout=timedelta(hours=1))
        async def dinner(saga: RunningSaga) -> None:
            await saga.call(self.order("soup"), **options)

        async def main():
            async with Rehearsal(self.participants(), allow_failed_runs=allow_failed_runs) as rehearsal:
                return await rehearsal.run(declared(Item()) if is_declared else dinner())

        return run(main)


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("silent_count", [1, 3])
def test_meal_is_found_by_its_key_and_cancelled(is_blocking, silent_count):
    kitchen = Kitchen(is_blocking=is_blocking, silent_count=silent_count)

    assert isinstance(kitchen.dine(), Compensated)
    assert list(kitchen.meals.values()) == ["cancelled"]


@pytest.mark.parametrize("is_blocking", [False, True])
def test_sealed_rejection_of_the_repeat_leaves_nothing_to_undo(is_blocking):
    kitchen = Kitchen(is_blocking=is_blocking, silent_count=1, status=422, sealed={422})

    assert isinstance(kitchen.dine(), Compensated)
    assert kitchen.meals == {}


@pytest.mark.parametrize("is_blocking", [False, True])
def test_meal_is_cancelled_although_its_key_was_refused_while_in_use(is_blocking):
    kitchen = Kitchen(is_blocking=is_blocking, silent_count=1, busy_count=2)

    assert isinstance(kitchen.dine(), Compensated)
    assert list(kitchen.meals.values()) == ["cancelled"]


def test_repeat_that_is_always_refused_goes_to_an_operator():
    end = Kitchen(silent_count=1, status=422).dine()

    assert isinstance(end, CompensationFailed)
    assert "rejected with SOLD_OUT" in end.dead_letters[0].last_error


def test_repeat_that_finds_nothing_does_not_mean_nothing_to_undo():
    kitchen = Kitchen()
    not_found = Rejected("the cart is gone", code=grpc.StatusCode.NOT_FOUND)
    kitchen.order.function = AsyncMock(side_effect=chain([TimeoutError], repeat(not_found)))

    assert isinstance(kitchen.dine(), CompensationFailed)


@pytest.mark.parametrize("is_declared", [False, True])
@pytest.mark.parametrize("options", [{"guarantee": Guarantee.NONE}, {"at_most_once": True}])
def test_call_that_must_run_once_is_not_repeated_for_its_response(options, is_declared):
    kitchen = Kitchen(silent_count=1)

    end = kitchen.dine(is_declared=is_declared, allow_failed_runs=True, **options)

    assert isinstance(end, CompensationFailed)
    assert kitchen.order_count == 1


def test_rehearsal_stops_at_a_compensation_that_may_not_fetch_its_response():
    with pytest.raises(FunctionFailedError, match="must not be repeated to fetch it"):
        Kitchen(is_blocking=True, silent_count=1).dine(guarantee=Guarantee.NONE)


def test_declared_window_allows_the_repeat():
    kitchen = Kitchen(silent_count=1)

    assert isinstance(kitchen.dine(idempotency_window=timedelta(days=1)), Compensated)
    assert list(kitchen.meals.values()) == ["cancelled"]


@pytest.mark.slow
def test_fault_matrix_resolves_the_compensation_of_a_meal_that_is_sold_out():
    dinner = Saga("dinner", input=Item)
    dinner.step("meal", Kitchen().order("soup"))
    sold_out = Scenario("sold-out", expect=Compensated, world=lambda: nullcontext(Kitchen(status=422)))
    matrix = FaultMatrix(dinner, input=Item(), world=lambda: nullcontext(Kitchen()), scenarios=[sold_out])

    result = matrix.run("dinner/sold-out/meal/action/reply-always-lost")

    assert result.consistent, result.report()
    assert "after an operator's retry" in result.end


def test_rejection_before_the_keyed_write_fails_the_compensation():
    """The stock is gone because the first attempt has taken it."""
    assert isinstance(Kitchen(silent_count=1, checks_stock=True).dine(), CompensationFailed)


@pytest.mark.slow
@pytest.mark.parametrize("is_blocking", [False, True])
def test_fault_matrix_finds_no_meal_left(is_blocking):
    dinner = Saga("dinner", input=Item)
    dinner.step("meal", Kitchen(is_blocking=is_blocking).order("soup"))
    matrix = FaultMatrix(dinner, input=Item(), world=lambda: nullcontext(Kitchen(is_blocking=is_blocking)))

    results = {case.name: matrix.run(case.name) for case in matrix.cases()}

    assert "dinner/meal/action/reply-always-lost" in results
    assert [result.report() for result in results.values() if not result.consistent] == []


@pytest.mark.parametrize(
    ("declared", "options"),
    [
        ({"barrier": False}, {}),
        ({"api": Guarantee.NONE}, {}),
        ({"api": Guarantee.KEY}, {"guarantee": Guarantee.NONE}),
        ({"api": Guarantee.KEY}, {"heartbeat": timedelta(seconds=5)}),
    ],
)
def test_response_must_be_optional_if_the_action_cannot_be_repeated(declared, options):
    @Service("lost.Unkeyed", **declared).step(**options)
    def order() -> int: ...

    def cancel(response: int) -> None: ...

    with pytest.raises(DefinitionError, match="has the wrong type"):
        order.compensate(cancel)


def test_compensation_must_be_able_to_call_its_action():
    @Service("lost.Mixed", api=Guarantee.KEY).step
    async def order() -> int: ...

    def cancel(response: int) -> None: ...

    with pytest.raises(DefinitionError, match="write both with `def`"):
        order.compensate(cancel)


@pytest.mark.parametrize("options", [{"api": Guarantee.BARRIER}, {"api": Guarantee.KEY, "guarantee": Guarantee.NONE}])
def test_api_excludes_a_barrier_and_another_guarantee(options):
    with pytest.raises(DefinitionError, match="api= takes"):
        Service("lost.Invalid", **options)
