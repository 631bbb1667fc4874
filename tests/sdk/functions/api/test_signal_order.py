"""A saga takes the signals that a wait can match in their order of arrival, whether they were kept or not."""

import asyncio
from itertools import product

import pytest

from amends import RunningSaga, Signal, SyncRunningSaga
from tests.sdk.functions.shop import MINUTE, Item, at, first_of
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.virtual_time, pytest.mark.invariant("S3")]

approved = Signal("approved", str)
withdrawn = Signal("withdrawn", str)


async def taken(shop, function, sends, *, pause_s=1):
    """Send pairs of a signal and a key, or None for the saga's id. Return the output of the function."""
    async with shop.started(function) as handle:
        await at(5)
        for number, (signal, key) in enumerate(sends, start=1):
            options = {"event_id": str(number), "raise_if_ignored": False}
            if key is None:
                await handle.signal(signal, str(number), **options)
            else:
                await shop.rehearsal.client.signal(function, signal, str(number), key=key, **options)
            await asyncio.sleep(pause_s)
        return (await shop.end(handle)).output


@pytest.mark.parametrize("pause_s", [0, 1])
@pytest.mark.parametrize("keys", list(product(["tea", None], repeat=3)), ids=str)
@on_virtual_time
async def test_receive_returns_the_oldest_signal_however_each_was_sent(shop, keys, pause_s):
    @shop.saga(signals=[approved, withdrawn])
    async def order(saga: RunningSaga, item: Item) -> str:
        await saga.sleep("packing", MINUTE)
        return " ".join([(await saga.receive(approved, withdrawn, key=item.name)).value for _ in range(3)])

    sends = zip([withdrawn, approved, withdrawn], keys, strict=True)
    assert await taken(shop, order, sends, pause_s=pause_s) == "1 2 3"


@on_virtual_time
async def test_blocking_function_takes_kept_signals_in_their_order(shop):
    @shop.saga(signals=[approved, withdrawn])
    def order(saga: SyncRunningSaga, item: Item) -> str:
        saga.sleep("packing", MINUTE)
        return " ".join([saga.receive(approved, withdrawn, key=item.name).value for _ in range(3)])

    assert await taken(shop, order, [(withdrawn, "tea"), (approved, None), (approved, "tea")]) == "1 2 3"


@pytest.mark.parametrize("second", [approved, withdrawn], ids=["one signal", "two signals"])
@on_virtual_time
async def test_race_of_waits_with_different_keys_is_won_by_the_older_signal(shop, second):
    @shop.saga(signals=[approved, withdrawn])
    async def order(saga: RunningSaga, _item: Item) -> str:
        await saga.sleep("packing", MINUTE)
        return (await first_of(saga.receive(approved, key="a"), saga.receive(second, key="b"))).value

    assert await taken(shop, order, [(second, "b"), (approved, "a")], pause_s=0) == "1"


@on_virtual_time
async def test_kept_signal_goes_before_a_later_one_whose_key_was_claimed_first(shop):
    @shop.saga(signals=[approved, withdrawn])
    async def order(saga: RunningSaga, item: Item) -> str:
        await saga.receive(approved, key=item.name, timeout=0 * MINUTE)
        await saga.sleep("packing", MINUTE)
        return " ".join([(await saga.receive(approved, withdrawn, key=item.name)).value for _ in range(2)])

    assert await taken(shop, order, [(withdrawn, "tea"), (approved, "tea")]) == "1 2"


@on_virtual_time
async def test_claim_stores_the_signals_of_all_its_keys_in_their_order(shop):
    """A node of 0.13.0 that owns the saga takes them in that order."""

    @shop.saga(signals=[approved, withdrawn])
    async def order(saga: RunningSaga, item: Item) -> None:
        await saga.sleep("packing", MINUTE)
        await saga.receive(approved, withdrawn, key=item.name)

    async with shop.started(order) as handle:
        for number, signal in enumerate([withdrawn, approved, withdrawn]):
            await shop.rehearsal.client.signal(order, signal, "", key="tea", event_id=str(number))
        await shop.end(handle)

        queued = [intent.event_id for intent in (await handle.get()).intents if "-queued-" in intent.step]
        assert queued == ["0", "1", "2"]
