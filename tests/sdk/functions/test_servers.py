"""Saga functions with real gRPC and a real ledger."""

import asyncio
import tempfile
from datetime import timedelta

import pytest

from amends import (
    AbortPendingError,
    Committed,
    ParticipantServer,
    PastPointOfNoReturnError,
    Rejected,
    RunningSaga,
    SagaClient,
    StepRejected,
    SyncRunningSaga,
    embedded,
    embedded_sync,
)
from amends._client.rpc.transport import Transport
from amends_coordinator.engine import commands
from tests.sdk.functions.shop import Event, Item
from tests.support.scenarios.coordinator import in_process_coordinator

WAIT = timedelta(seconds=30)


@pytest.fixture
def url(tmp_path, monkeypatch):
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:  # `tmp_path` is too long for a socket
        monkeypatch.setenv("AMENDS_SOCKET_DIR", directory)
        yield f"sqlite:///{tmp_path}/sagas.db"


def server_of(shop, node):
    server = ParticipantServer("shop", coordinator=node.address)
    server.add(shop.service)
    return server


def stalling_once(shop):
    """Return a function whose first run stays live, and an event for that moment. A lost run would park its saga."""
    stalled = asyncio.Event()

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> Item:
        await saga.call("a", shop.do("a"))
        if not stalled.is_set():
            stalled.set()
            await asyncio.Event().wait()
        return await saga.pivot("b", shop.do("b"))

    return flow, stalled


async def test_stopping_server_hands_its_runs_over(shop, tmp_path):
    _, stalled = stalling_once(shop)
    async with in_process_coordinator(tmp_path) as node, server_of(shop, node) as old:
        await old.announced()
        handle = await node.client.start("flow", Item(), output=Item)
        await stalled.wait()
        async with server_of(shop, node) as new:
            await new.announced()
            await old.stop()
            assert await handle.result(WAIT) == Item("b")
    assert shop.log == ["a", "b"]


@pytest.mark.slow
async def test_embedded_restart_continues_a_live_run(shop, url):
    flow, stalled = stalling_once(shop)
    async with embedded(url, services=[shop.service]) as client:
        await client.start("flow", Item(), saga_id="s")
        await stalled.wait()
    async with embedded(url, services=[shop.service]) as client:
        assert await client.handle(flow, "s").result(WAIT) == Item("b")
    assert shop.log == ["a", "b"]


@pytest.mark.slow
def test_blocking_functions_leave_the_only_handler_thread_to_their_steps(shop, url):
    @shop.service.step
    def echo(item: Item) -> Item:
        return item

    @shop.saga()
    def flow(saga: SyncRunningSaga, item: Item) -> Item:
        return saga.pivot("echo", echo(Item(saga.wait_for("go", Event).id)))

    with embedded_sync(url, services=[shop.service], threads=1) as client:
        handles = [client.start(flow, Item(), saga_id=name) for name in "abcde"]
        for handle in handles:
            handle.signal("go", Event(handle.saga_id))
        assert [handle.result(WAIT).name for handle in handles] == list("abcde")


async def test_concurrency_counts_live_runs(shop, tmp_path):
    live = set()
    counts = []

    @shop.saga(concurrency=2)
    async def flow(saga: RunningSaga, item: Item) -> None:
        live.add(saga.saga_id)
        counts.append(len(live))
        await saga.call("a", shop.do("a", 0.05))
        live.remove(saga.saga_id)

    async with in_process_coordinator(tmp_path) as node, server_of(shop, node):
        ends = await asyncio.gather(*(node.client.run(flow, Item(), wait_timeout=WAIT) for _ in range(12)))
    assert all(isinstance(end, Committed) for end in ends)
    assert max(counts) == 2


@pytest.mark.slow
async def test_abort_during_a_pivot_is_reported_as_stored_and_stops_the_next_one(shop, tmp_path):
    charging = asyncio.Event()
    aborted = asyncio.Event()

    @shop.service.step
    async def charge(item: Item) -> None:
        charging.set()
        await aborted.wait()
        raise Rejected("no")

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        try:
            await saga.pivot("first", charge(item))
        except StepRejected:
            await saga.pivot("second", shop.do("paid"))

    async with (
        in_process_coordinator(tmp_path) as node,
        server_of(shop, node),
        SagaClient(node.address, unavailable_timeout=timedelta(microseconds=1)) as client,
    ):
        handle = await node.client.start(flow, Item())
        await charging.wait()
        with pytest.raises(AbortPendingError, match="is stored"):
            await client.abort(handle.saga_id)

        aborted.set()
        assert (await handle.wait(WAIT)).reason == "ABORTED"

    assert shop.log == []


@pytest.mark.parametrize("is_declined", [True, False])
async def test_an_abort_reports_a_pivot_that_ends_after_its_last_attempt(shop, tmp_path, monkeypatch, is_declined):
    charging = asyncio.Event()
    may_answer = asyncio.Event()
    get = Transport.get

    @shop.service.step
    async def charge(item: Item) -> None:
        charging.set()
        await may_answer.wait()
        if is_declined:
            raise Rejected("no")

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("charge", charge(item))

    async def get_after_the_end(transport, saga_id):
        may_answer.set()
        await handle.wait(WAIT)
        return await get(transport, saga_id)

    monkeypatch.setattr(commands, "PIVOT_POLL_DELAYS_S", ())
    monkeypatch.setattr(Transport, "get", get_after_the_end)

    async with (
        in_process_coordinator(tmp_path) as node,
        server_of(shop, node),
        SagaClient(node.address, unavailable_timeout=timedelta(microseconds=1)) as client,
    ):
        handle = await node.client.start(flow, Item())
        await charging.wait()
        if is_declined:
            assert (await client.abort(handle.saga_id)).abort_requested
        else:
            with pytest.raises(PastPointOfNoReturnError):
                await client.abort(handle.saga_id)
