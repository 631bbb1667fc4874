"""The replay of `amends check --against` reports an edit that adds a wait where a saga is already suspended."""

import asyncio

import pytest

from amends import RunningSaga, Signal, SyncRunningSaga
from amends._functions.offline_replay import replay
from amends.v1.saga_service_pb2 import GetSagaHistoryRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from tests.sdk.functions.shop import MINUTE, Item, at, first_of
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

answer = Signal("answer")
correction = Signal("correction")


async def is_same(_recorded, _asked):
    return True


async def finding(shop, make, *, signal=None):
    """Run `make(False)` until it waits. Return what a replay with the edit, `make(True)`, says about that saga."""
    edited = type(shop)()
    old = shop.saga(name="port", signals=[answer, correction])(make(shop, False))
    new = edited.saga(name="port", signals=[answer, correction])(make(edited, True))
    async with shop.started(old) as handle:
        if signal:
            await at(10)
            await handle.signal(signal, event_id="1")
        await at(30)
        history = await SagaServiceStub(shop.rehearsal.channel).GetSagaHistory(GetSagaHistoryRequest(saga_id="s"))

        assert await replay(old, "s", history, is_same) is None
        failure = await replay(new, "s", history, is_same)
        return failure and failure.message


def signals_of(is_edited):
    return [answer, correction] if is_edited else [answer]


def awaiting(_shop, is_edited):
    async def port(saga: RunningSaga, _item: Item) -> None:
        await saga.receive(*signals_of(is_edited))

    return port


def blocking_with_a_key(_shop, is_edited):
    def port(saga: SyncRunningSaga, item: Item) -> None:
        saga.receive(*signals_of(is_edited), key=item.name)

    return port


def beside_a_slow_step(shop, is_edited):
    async def port(saga: RunningSaga, _item: Item) -> None:
        await asyncio.gather(saga.call(shop.do("slow", 120)), saga.receive(*signals_of(is_edited)))

    return port


@pytest.mark.parametrize("make", [awaiting, blocking_with_a_key, beside_a_slow_step])
@on_virtual_time
async def test_signal_that_is_added_to_an_open_receive_is_reported(shop, make):
    assert "also waits for the signal 'correction'" in await finding(shop, make)


@on_virtual_time
async def test_signal_that_moves_from_an_ended_receive_to_the_open_one_is_reported(shop):
    def make(_shop, is_edited):
        async def port(saga: RunningSaga, _item: Item) -> None:
            await saga.receive(*signals_of(not is_edited))
            await saga.receive(*signals_of(is_edited))

        return port

    assert "also waits for the signal 'correction'" in await finding(shop, make, signal=answer)


@on_virtual_time
async def test_sleep_that_races_an_open_receive_is_reported(shop):
    def make(_shop, is_edited):
        async def port(saga: RunningSaga, _item: Item) -> None:
            await first_of(saga.receive(answer), *([saga.sleep("limit", MINUTE)] if is_edited else []))

        return port

    assert "also waits for the sleep 'limit'" in await finding(shop, make)


@on_virtual_time
async def test_edit_behind_a_patch_or_beyond_the_open_wait_passes(shop):
    def make(_shop, is_edited):
        async def port(saga: RunningSaga, _item: Item) -> None:
            await saga.receive(*signals_of(is_edited and saga.patched("correction")))
            await saga.receive(*signals_of(is_edited))

        return port

    assert await finding(shop, make) is None


@on_virtual_time
async def test_saga_whose_next_run_begins_the_wait_passes(shop):
    @shop.saga(signals=[answer])
    async def broken(_saga: RunningSaga, _item: Item) -> None:
        raise ValueError

    repaired = type(shop)().saga(signals=[answer])(awaiting(shop, False))
    async with shop.started(broken):
        await at(30)
        history = await SagaServiceStub(shop.rehearsal.channel).GetSagaHistory(GetSagaHistoryRequest(saga_id="s"))
        assert await replay(repaired, "s", history, is_same) is None
