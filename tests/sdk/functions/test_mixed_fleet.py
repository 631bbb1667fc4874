"""After a failed run, a saga tries the workers in turn, so it finds the one whose code can run it."""

import asyncio
from collections import defaultdict
from contextlib import AsyncExitStack
from datetime import timedelta

import pytest

from amends import ParticipantServer, Retry, RunningSaga
from tests.sdk.functions.shop import MINUTE, Item, Shop
from tests.support.scenarios.coordinator import in_process_coordinator

pytestmark = pytest.mark.slow

WORKER_COUNT = 8
SAGA_COUNT = 20
NEW_WORKER = 0
FAST_RETRY = Retry(initial_delay=timedelta(milliseconds=1), maximum_delay=timedelta(milliseconds=20))


def service_of(worker, visits, concurrency):
    shop = Shop()

    @shop.saga(retry=FAST_RETRY, concurrency=concurrency)
    async def flow(saga: RunningSaga, item: Item) -> Item:
        visits[saga.saga_id].append(worker)
        if worker != NEW_WORKER:
            raise KeyError(item.name)
        return await saga.pivot("pay", shop.do("pay"))

    return shop.service


@pytest.mark.sampled(1)
@pytest.mark.parametrize("concurrency", [None, 1], ids=["with_room", "full"])
async def test_every_saga_reaches_the_one_new_worker_among_eight(tmp_path, monkeypatch, concurrency):
    monkeypatch.setattr("amends._functions.worker.MAX_WAIT_S", 0)
    visits = defaultdict(list)

    async with in_process_coordinator(tmp_path) as node, AsyncExitStack() as stack:
        for worker in range(WORKER_COUNT):
            server = ParticipantServer("shop", coordinator=node.address)
            server.add(service_of(worker, visits, concurrency))
            await stack.enter_async_context(server)
            await server.announced()

        handles = await asyncio.gather(*(node.client.start("flow", Item(), output=Item) for _ in range(SAGA_COUNT)))
        for handle in handles:
            assert await handle.result(MINUTE) == Item("pay")

    for _first, *retries in visits.values():
        assert len(set(retries)) == len(retries)
