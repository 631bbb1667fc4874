"""A signal counts as taken only once the function has seen it."""

import asyncio

import pytest

from amends import Committed, Rejected, RunningSaga, Signal
from tests.sdk.functions.shop import MINUTE, Event, Item, at
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

PAID = Signal("go", Event)


async def end_after_payment(shop, function, second):
    async with shop.started(function) as handle:
        await at(second)
        await handle.signal(PAID, Event("payment"))
        return await shop.end(handle)


def collector(shop, rounds):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> Event:
        for _ in range(rounds):
            payment = asyncio.create_task(saga.receive(PAID))
            timer = asyncio.create_task(saga.sleep("patience", MINUTE))
            await asyncio.wait([payment, timer], return_when=asyncio.FIRST_COMPLETED)
            if payment.done():
                timer.cancel()
                await saga.sleep("replay", MINUTE)
                return payment.result().value

            await saga.call("remind", shop.do("remind", 4), compensation=False)
            payment.cancel()
        raise Rejected("nobody has paid", reason="UNPAID")

    return flow


@on_virtual_time
async def test_next_wait_gets_the_payment_that_a_cancelled_wait_had_taken(shop):
    end = await end_after_payment(shop, collector(shop, rounds=2), 62)

    assert (end.output, end.untaken_signals) == (Event("payment"), ())


@on_virtual_time
async def test_payment_that_the_last_wait_had_taken_is_named_as_untaken(shop):
    end = await end_after_payment(shop, collector(shop, rounds=1), 62)

    assert (end.reason, end.untaken_signals) == ("UNPAID", ("go",))


@pytest.mark.parametrize("look", ["done", "result", "await", "none"])
@on_virtual_time
async def test_only_a_look_at_its_task_counts_a_signal_as_taken(shop, look):
    async def listen(saga):
        return (await saga.receive(PAID)).value

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        listener = asyncio.create_task(listen(saga))
        await saga.sleep("rest", MINUTE)
        if look == "await":
            await listener
        elif look != "none":
            assert getattr(listener, look)()
        listener.cancel()

    end = await end_after_payment(shop, flow, 10)

    assert isinstance(end, Committed)
    assert end.untaken_signals == (("go",) if look == "none" else ())


@on_virtual_time
async def test_abort_names_a_signal_that_the_function_has_yet_to_see(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        listener = asyncio.create_task(saga.receive(PAID))
        await saga.sleep("rest", MINUTE)
        await listener

    async with shop.started(flow) as handle:
        await at(10)
        await handle.signal(PAID, Event("payment"))
        await at(20)
        await handle.abort()
        assert (await shop.end(handle)).untaken_signals == ("go",)
