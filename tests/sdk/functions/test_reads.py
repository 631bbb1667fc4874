"""A step that only reads, beside one with `compensation=False`, which has the same kind."""

import asyncio
from contextlib import suppress

import grpc
import pytest

from amends import Compensated, Rejected, RunningSaga, StepRejected
from amends.testing import Rehearsal
from tests.sdk.functions.shop import MINUTE, Item, now_s
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

SEARCH_S = 20
READ = {"read_only": True}
EFFECT = {"compensation": False}
each_declaration = pytest.mark.parametrize(
    ("declared", "given", "only_reads"),
    [(READ, {}, True), ({}, READ, True), (EFFECT, {}, False), ({}, EFFECT, False), (EFFECT, READ, False)],
    ids=["declared read", "read", "declared effect", "effect", "declared effect called as a read"],
)


def slow_search(shop, **declared):
    @shop.service.step(**declared)
    async def search(item: Item) -> None:
        await asyncio.sleep(SEARCH_S)

    return search(Item())


@each_declaration
@on_virtual_time
@pytest.mark.invariant("S5", "L1")
async def test_functions_rollback_waits_only_for_a_step_with_an_effect(shop, declared, given, only_reads):
    search = slow_search(shop, **declared)

    @shop.saga()
    async def trip(saga: RunningSaga, item: Item) -> None:
        await saga.call("seat", shop.do("seat"))
        await asyncio.gather(saga.call(search, **given), saga.call("card", shop.do("card", 1, is_refused=True)))

    async with shop.started(trip) as handle:
        end = await handle.wait()
        ended_s = now_s()
        await asyncio.sleep(SEARCH_S)

    assert isinstance(end, Compensated)
    assert ended_s == pytest.approx(1 if only_reads else SEARCH_S, abs=0.5)
    assert shop.log == ["seat", "undo seat"]
    assert not shop.rehearsal.warnings


@on_virtual_time
async def test_abort_does_not_wait_for_a_tried_read_after_a_restart(shop):
    search = slow_search(shop, read_only=True)

    @shop.saga()
    async def trip(saga: RunningSaga, item: Item) -> None:
        await saga.try_call(search)

    async with shop.started(trip) as handle:
        await asyncio.sleep(1)
        shop.rehearsal.kill(restart_after=MINUTE)
        await asyncio.sleep(65)
        await handle.abort()
        end = await handle.wait()

    assert isinstance(end, Compensated)
    assert now_s() < 67


@each_declaration
@on_virtual_time
@pytest.mark.invariant("S5", "L1")
async def test_clients_rollback_waits_only_for_a_step_with_an_effect(shop, declared, given, only_reads):
    search = slow_search(shop, **declared)

    async with Rehearsal({"shop": [shop.service]}) as rehearsal:
        async with rehearsal.client.open("s") as saga:
            with suppress(TimeoutError):
                await asyncio.wait_for(saga.call("search", search, **given), 1)
            await saga.abort()
        await rehearsal.settled("s")

    assert now_s() == pytest.approx(1 if only_reads else SEARCH_S, abs=0.5)


@each_declaration
@on_virtual_time
async def test_first_rejection_after_a_lost_request_counts_only_for_a_read(shop, declared, given, only_reads):
    attempts = []

    @shop.service.step(**declared)
    async def get_bucket(item: Item) -> None:
        attempts.append(item.name)
        if len(attempts) == 1:
            raise ConnectionResetError
        raise Rejected("no such bucket", code=grpc.StatusCode.NOT_FOUND)

    @shop.saga()
    async def check_name(saga: RunningSaga, item: Item) -> str:
        try:
            await saga.call(get_bucket(item), **given)
        except StepRejected as rejection:
            return rejection.status_code
        return "taken"

    end = await shop.run(check_name)

    assert end.output == "NOT_FOUND"
    assert len(attempts) == (2 if only_reads else 11)


@on_virtual_time
@pytest.mark.invariant("S6")
async def test_read_is_retried_after_a_rejection_past_the_pivot(shop):
    @shop.service.step(read_only=True)
    async def track(item: Item) -> None:
        shop.log.append("track")
        if shop.log.count("track") == 1:
            raise Rejected("no such parcel")

    @shop.saga()
    async def order(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("pay", shop.do("pay"))
        await saga.call(track(item))

    await shop.run(order)

    assert shop.log == ["pay", "track", "track"]
