"""A client-driven saga does not commit past a failure that nothing has read, or a result that was discarded."""

import asyncio
from contextlib import suppress

import pytest

from amends import Committed, SagaCompensated, StepRejected
from amends.testing import Rehearsal
from tests.sdk.functions.shop import Shop
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.virtual_time, pytest.mark.version_matrix]


async def never_read(_saga, flight, hotel):
    await asyncio.wait([asyncio.create_task(hotel)])
    await flight


async def gathered(_saga, flight, hotel):
    with suppress(StepRejected):
        await asyncio.gather(flight, hotel)


async def grouped(_saga, flight, hotel):
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(flight)
            group.create_task(hotel)


async def kept(saga, flight, hotel):
    await gathered(saga, flight, hotel)
    saga.keep("flight")


async def collected(_saga, flight, hotel):
    await asyncio.gather(flight, hotel, return_exceptions=True)


async def read_later(_saga, flight, hotel):
    tasks = [asyncio.create_task(call) for call in (flight, hotel)]
    await asyncio.sleep(5)
    await asyncio.gather(*tasks, return_exceptions=True)


async def caught(_saga, flight, hotel):
    await asyncio.gather(flight)
    with suppress(StepRejected):
        await asyncio.create_task(hotel)


async def book(program):
    shop = Shop()
    async with Rehearsal({"shop": [shop.service]}) as rehearsal:
        with suppress(SagaCompensated):
            async with rehearsal.client.open("trip") as saga:
                flight = saga.call("flight", shop.do("flight"))
                await program(saga, flight, saga.call("hotel", shop.do("hotel", 1, is_refused=True)))
                await saga.commit(pivot=saga.defer("pay", shop.do("pay")))

    assert asyncio.get_running_loop().get_task_factory() is None
    return saga.outcome, shop.log


@pytest.mark.parametrize(("program", "step"), [(never_read, "hotel"), (gathered, "flight"), (grouped, "flight")])
@on_virtual_time
async def test_loose_end_rolls_the_saga_back(program, step):
    outcome, log = await book(program)

    assert f"never read the outcomes of these steps: {step};" in outcome.failure.message
    assert log == ["flight", "undo flight"]


@pytest.mark.parametrize("program", [kept, collected, read_later, caught])
@on_virtual_time
async def test_program_that_knows_each_outcome_commits(program):
    outcome, log = await book(program)

    assert isinstance(outcome, Committed)
    assert log == ["flight", "pay"]
