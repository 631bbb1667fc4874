"""A refusal that has ended a task or a thread of a step fails a handler that returns, unless it is dismissed (S4)."""

import asyncio
import logging
from concurrent import futures
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

from amends import Committed, Compensated, Guarantee, Rejected, Saga, Service, TryLater, barrier, current_step
from amends.testing import FunctionFailedError, Rehearsal, run

pytestmark = [pytest.mark.virtual_time, pytest.mark.invariant("S4")]


@dataclass
class Item:
    name: str = "tea"


def decline_now():
    raise Rejected("the card is declined", reason="DECLINED")


async def decline():
    await asyncio.sleep(0)
    decline_now()


async def be_busy():
    raise TryLater("the bank is busy")


async def gathered(work):
    results = await asyncio.gather(work, asyncio.sleep(0), return_exceptions=True)
    assert not any(isinstance(result, Exception) for result in results)
    return results[0]


async def in_task_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(decline())
        group.create_task(decline())


async def through_helper(work):
    await work


async def logged(work):
    try:
        await work
    except Rejected as rejection:
        logging.getLogger(__name__).info("refused: %s", rejection.reason)
        raise


async def waited():
    await asyncio.wait([asyncio.create_task(decline())])


def submitted():
    with futures.ThreadPoolExecutor() as pool:
        return pool.submit(copy_context().run, decline_now)


async def caught(start):
    with suppress(Rejected):
        await start()


async def caught_from_task_group():
    try:
        await in_task_group()
    except* Rejected as group:
        for rejection in group.exceptions:
            rejection.dismiss()


async def caught_and_dismissed(start):
    try:
        await start()
    except Rejected as rejection:
        rejection.dismiss()


async def read(work):
    logging.getLogger(__name__).info("refused: %s", (await gathered(work)).reason)


async def dismissed(work):
    (await gathered(work)).dismiss()


def dismissed_from_future():
    submitted().exception().dismiss()


def caught_in_thread():
    with suppress(Rejected):
        decline_now()


WRONG = {
    "gather": lambda: gathered(decline()),
    "try later": lambda: gathered(be_busy()),
    "reason read inside its task": lambda: gathered(logged(decline())),
    "reason logged": lambda: read(decline()),
    "caught outside its task": lambda: caught(lambda: asyncio.create_task(decline())),
    "wait": waited,
    "nested gather": lambda: gathered(through_helper(asyncio.gather(decline()))),
    "gathered task group": lambda: gathered(in_task_group()),
    "to_thread": lambda: gathered(asyncio.to_thread(decline_now)),
    "to_thread in a helper": lambda: gathered(through_helper(asyncio.to_thread(decline_now))),
}
RIGHT = {
    "caught": lambda: caught(decline),
    "caught inside its task": lambda: gathered(caught(decline)),
    "caught from wait_for": lambda: caught(lambda: asyncio.wait_for(decline(), 1)),
    "caught from report_while": lambda: caught(lambda: current_step().report_while(decline())),
    "dismissed from a task": lambda: caught_and_dismissed(lambda: asyncio.create_task(decline())),
    "dismissed from gather": lambda: caught_and_dismissed(lambda: asyncio.gather(decline())),
    "dismissed from a task group": caught_from_task_group,
    "dismissed from a gathered task group": lambda: gathered(caught_from_task_group()),
    "rejection dismissed": lambda: dismissed(decline()),
    "try later dismissed": lambda: dismissed(be_busy()),
}


def rehearse(service, step, **options):
    sale = Saga("sale", input=Item)
    sale.pivot("pay", step())

    async def main():
        async with Rehearsal({"shop": [service]}, **options) as rehearsal:
            return await rehearsal.run(sale(Item()))

    return run(main)


def pay(work, *, is_blocking):
    async def pay_async() -> None:
        await work()

    def pay_blocking() -> None:
        if asyncio.iscoroutine(started := work()):
            asyncio.run(started)

    service = Service("dropped.Payments", api=Guarantee.KEY)
    return rehearse(service, service.step(pay_blocking if is_blocking else pay_async))


async def started_on_loop(start):
    await start()


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("name", WRONG)
def test_dropped_refusal_is_no_success(name, is_blocking):
    with pytest.raises(FunctionFailedError, match="had ended one of its tasks or threads"):
        pay(lambda: started_on_loop(WRONG[name]), is_blocking=is_blocking)


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("name", RIGHT)
def test_handled_refusal_lets_the_step_succeed(name, is_blocking):
    assert isinstance(pay(lambda: started_on_loop(RIGHT[name]), is_blocking=is_blocking), Committed)


@pytest.mark.parametrize(
    "work", [lambda: caught(lambda: asyncio.to_thread(decline_now)), lambda: asyncio.to_thread(caught_in_thread)]
)
def test_async_step_may_catch_the_refusal_of_a_thread(work):
    assert isinstance(pay(work, is_blocking=False), Committed)


def test_blocking_step_must_dismiss_the_refusal_of_a_future():
    with pytest.raises(FunctionFailedError, match=r"Rejected in .*decline_now"):
        pay(submitted, is_blocking=True)

    assert isinstance(pay(dismissed_from_future, is_blocking=True), Committed)


def test_refusal_that_is_raised_again_rejects_the_step():
    async def raise_it():
        raise await gathered(decline())

    assert isinstance(pay(raise_it, is_blocking=False), Compensated)


def test_lookup_that_drops_a_refusal_does_not_report_not_found():
    service = Service("dropped.Lookups", api=Guarantee.KEY)

    @service.step
    async def charge() -> str:
        raise TimeoutError

    @charge.lookup
    async def find() -> str | None:
        await gathered(be_busy())

    with pytest.raises(FunctionFailedError, match="TryLater"):
        rehearse(service, charge)


def test_transaction_does_not_commit(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    barrier.TABLES.create_all(engine)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE paid (cents INTEGER)"))
    service = Service("dropped.Orders", barrier=sessionmaker(engine))

    @service.transaction
    def mark_paid(item: Item, session) -> None:
        session.execute(text("INSERT INTO paid VALUES (5)"))
        submitted()

    with pytest.raises(FunctionFailedError, match="had ended one of its tasks"):
        rehearse(service, lambda: mark_paid(Item()))

    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM paid")) == 0
    engine.dispose()
