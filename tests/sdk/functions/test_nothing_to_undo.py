"""`compensation=False` in each style of saga."""

import asyncio
from contextlib import nullcontext
from dataclasses import dataclass

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import sessionmaker

from amends import (
    Committed,
    Compensated,
    CoordinatorError,
    DefinitionError,
    Guarantee,
    OnUnknown,
    Rejected,
    RunningSaga,
    Saga,
    Service,
    SyncRunningSaga,
    barrier,
    current_step,
)
from amends.testing import FaultMatrix, Rehearsal
from tests.sdk.functions.shop import MINUTE, Item
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time


@dataclass
class Cart:
    items: list[Item]


@on_virtual_time
async def test_declared_saga_rolls_back_without_the_methods_compensation(shop):
    saga = Saga("order", input=Cart)
    saga.step("seat", shop.do("seat"))
    saga.step("remind", shop.do("remind"), compensation=False)
    saga.step("text", shop.do("text", is_refused=True), compensation=False, best_effort=True)
    saga.for_each("tell", saga.input.items, shop.step, compensation=False)
    saga.pivot("pay", shop.do("pay", is_refused=True))

    assert isinstance(await shop.run(saga, Cart([Item("tell")])), Compensated)
    assert shop.log == ["seat", "remind", "tell", "undo seat"]


@on_virtual_time
async def test_client_driven_saga_rolls_back_without_it(shop):
    async with Rehearsal({"shop": [shop.service]}) as rehearsal, rehearsal.client.open() as saga:
        await saga.call("seat", shop.do("seat"))
        await saga.call("remind", shop.do("remind"), compensation=False)
        with pytest.raises(CoordinatorError, match="best_effort"):
            await saga.call("text", shop.do("text"), compensation=False, best_effort=True)
        await saga.abort()

    assert shop.log == ["seat", "remind", "undo seat"]


@on_virtual_time
async def test_blocking_function_replays_it_and_rolls_back(shop):
    @shop.saga()
    def order(saga: SyncRunningSaga, item: Item) -> None:
        saga.call("seat", shop.do("seat"))
        saga.call("remind", shop.do("remind"), compensation=False)
        saga.sleep("nap", MINUTE)
        raise Rejected("cancelled")

    assert isinstance(await shop.run(order), Compensated)
    assert shop.log == ["seat", "remind", "undo seat"]


@on_virtual_time
async def test_it_is_retriable_after_a_functions_pivot(shop):
    @shop.service.step
    async def remind(item: Item) -> None:
        shop.log.append(current_step().kind)

    @shop.saga()
    async def order(saga: RunningSaga, item: Item) -> None:
        await saga.call("before", remind(item), compensation=False)
        await saga.pivot("pay", shop.do("pay"))
        await saga.call("after", remind(item), compensation=False)
        await saga.sleep("nap", MINUTE)

    assert isinstance(await shop.run(order), Committed)
    assert shop.log == ["read_only", "pay", "retriable"]


@on_virtual_time
async def test_function_may_cancel_it_and_commit(shop):
    @shop.saga()
    async def order(saga: RunningSaga, item: Item) -> None:
        reminder = asyncio.create_task(saga.call("remind", shop.do("remind", 2), compensation=False))
        await saga.call("seat", shop.do("seat", 1))
        reminder.cancel()
        await saga.pivot("pay", shop.do("pay"))

    assert isinstance(await shop.run(order), Committed)
    assert shop.log == ["seat", "remind", "pay"]


@pytest.mark.parametrize("has_barrier", [True, False])
def test_reminder_whose_reply_is_lost_is_sent_once_with_a_barrier(tmp_path, has_barrier):
    database = tmp_path / "mail.db"
    engine = create_engine(f"sqlite:///{database}", poolclass=NullPool)
    service = Service(
        f"reminders.Mail{has_barrier}", barrier=has_barrier and sessionmaker(engine), guarantee=Guarantee.KEY
    )
    sent = []

    def guarded(item: Item, session) -> None:
        sent.append(current_step().saga_id)

    def unguarded(item: Item) -> None:
        sent.append(current_step().saga_id)

    class World:
        def participants(self):
            return {"mail": [service]}

        def check(self, end):
            assert len(sent) == 1, "sent twice"

    def new_world():
        sent.clear()
        database.unlink(missing_ok=True)
        barrier.TABLES.create_all(engine)
        return nullcontext(World())

    remind = service.transaction(guarded) if has_barrier else service.step(unguarded)
    saga = Saga("order", input=Item)
    saga.step("remind", remind(saga.input), compensation=False)
    matrix = FaultMatrix(saga, input=Item(), world=new_world)

    assert matrix.run("order/remind/action/reply-lost").consistent == has_barrier
    assert len(sent) == (1 if has_barrier else 2)


def test_it_is_stored_as_read_only(shop):
    waived = Saga("order", input=Item)
    waived.step("remind", shop.do("remind"), compensation=False)
    read = Saga("order", input=Item)
    read.read_only("remind", shop.do("remind"))

    assert waived.definition() == read.definition()


@pytest.mark.parametrize("option", ["lookup", "on_unknown", "settle_delay", "at_most_once", "by_key"])
def test_options_for_an_unknown_outcome_are_refused(shop, option):
    value = {"lookup": shop.step, "on_unknown": OnUnknown.PARK, "settle_delay": MINUTE}.get(option, True)

    with pytest.raises(DefinitionError, match=f"takes no .*{option}"):
        Saga("order", input=Item).step("remind", shop.do("remind"), compensation=False, **{option: value})


def test_errors_name_it_and_warn_of_the_point_of_no_return(shop):
    @shop.service.step
    async def remind(item: Item) -> None: ...

    advice = "compensation=False if its effect may stay.* the point of no return"
    saga = Saga("order", input=Item)
    with pytest.raises(DefinitionError, match=advice):
        saga.step("remind", remind(saga.input), best_effort=True)

    saga.step("remind", remind(saga.input))
    with pytest.raises(DefinitionError, match=advice):
        saga.definition()
