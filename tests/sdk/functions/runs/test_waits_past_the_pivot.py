"""A wait from before the point of no return yields only to calls in flight, and `past_pivot` ends that rule."""

import asyncio

import pytest

from amends import Committed, RunningSaga, SyncRunningSaga
from tests.sdk.functions.shop import HOUR, MINUTE, SECOND, Event, Item, at
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize(("second_s", "past_pivot"), [(120, False), (62, True)])
@on_virtual_time
async def test_outage_of_one_branch_does_not_delay_the_sleep_of_another(shop, second_s, past_pivot):
    first = shop.down_until(540, "first")

    async def later(saga, seconds, call):
        await saga.sleep("delay", seconds * SECOND, past_pivot=past_pivot)
        await saga.retriable("send", call)

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await asyncio.gather(later(saga, 60, first), later(saga, second_s, shop.do("second")))

    async with shop.started(flow) as handle:
        await at(second_s + 5)
        assert shop.log == ["second"]
        assert isinstance(await shop.end(handle), Committed)

    found = ["wait 'delay_2' ended during step 'send'" in warning for warning in shop.rehearsal.warnings]
    assert found == ([] if past_pivot else [True])


@pytest.mark.parametrize("past_pivot", [False, True])
@pytest.mark.parametrize(("crossing", "is_sleep", "takes_s"), [("pivot", False, 2), ("retriable", True, 20)])
@on_virtual_time
async def test_wait_stops_a_loop_of_payouts_or_gets_a_warning(shop, past_pivot, crossing, is_sleep, takes_s):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        if is_sleep:
            stop = asyncio.create_task(saga.sleep("stop", 1.5 * takes_s * SECOND, past_pivot=past_pivot))
        else:
            stop = asyncio.create_task(saga.wait_for("stop", Event, past_pivot=past_pivot))
        await getattr(saga, crossing)("fund", shop.do("fund"))
        for _ in range(4):
            if not stop.done():
                await saga.call("payout", shop.do("payout", takes_s))

    async with shop.started(flow) as handle:
        await at(1.5 * takes_s)
        await handle.signal("stop", Event("1"))
        assert isinstance(await shop.end(handle), Committed)

    assert shop.log.count("payout") == (2 if past_pivot else 4)
    cures = "Cancel the wait when the pivot returns, or pass past_pivot=True"
    assert any(cures in warning for warning in shop.rehearsal.warnings) is not past_pivot


@on_virtual_time
async def test_blocking_function_takes_the_option(shop):
    @shop.saga(timeout=2 * HOUR)
    def flow(saga: SyncRunningSaga, item: Item) -> None:
        saga.sleep("pause", SECOND, past_pivot=True)
        assert saga.wait_for("stop", Event, timeout=MINUTE, on_timeout="continue", past_pivot=True) is None

    assert isinstance(await shop.run(flow), Committed)
