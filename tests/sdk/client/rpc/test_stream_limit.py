"""Long calls leave room for others, because no connection carries more than 100 streams."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from datetime import timedelta
from functools import partial

import grpc
import pytest

from amends import ClientClosedError, Committed, Credentials, SagaClient, SyncSagaClient
from amends._client.connection import failover
from amends._client.connection.channel import open_channel
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import ExecuteStepRequest, StartSagaRequest, WaitSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub, add_SagaServiceServicer_to_server
from tests.support.client.coordinator import FakeCoordinator, Refusal, error_info, serving
from tests.support.nginx import nginx
from tests.support.scenarios.certificates import HOST, Authority
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

MAX_STREAMS = 100
COUNT = 130
COMMITTED = Saga(saga_id="s", state=Saga.STATE_COMMITTED, write_count=2)


class Node(FakeCoordinator):
    """Has one running saga. Starts and steps never end."""

    def __init__(self):
        super().__init__()
        self.sagas["s"] = Saga(saga_id="s", state=Saga.STATE_RUNNING, write_count=1)
        self.peers = Counter()

    async def _note(self, method, request, context):
        self.peers[context.peer()] += 1
        await super()._note(method, request, context)

    async def StartSaga(self, request, context):
        await self._note("long call", request, context)
        await asyncio.Event().wait()

    ExecuteStep = StartSaga

    async def has_received(self, count):
        await eventually(lambda: len(self.received) >= count, what=f"{count} calls arrive")


def waits(client, count=COUNT):
    return asyncio.gather(*(client.handle("trip", "s").wait() for _ in range(count)))


async def assert_room(node, client, waiting):
    await node.has_received(COUNT)
    assert (await client.get("s")).state == Saga.STATE_RUNNING
    await node.end(COMMITTED)
    assert {type(end) for end in await waiting} == {Committed}


async def test_waits_leave_room():
    async with serving(node := Node(), max_streams=MAX_STREAMS) as address, SagaClient(address) as client:
        await assert_room(node, client, waits(client))
    assert len(node.peers) == 2


@pytest.mark.infrastructure
async def test_waits_leave_room_behind_nginx():
    async with serving(node := Node()) as address:
        with nginx(address) as proxy:
            async with SagaClient(proxy.address) as client:
                await assert_room(node, client, waits(client))


async def test_clients_of_one_process_do_not_fill_a_connection_together():
    async with (
        serving(node := Node(), max_streams=MAX_STREAMS) as address,
        SagaClient(address) as first,
        SagaClient(address) as second,
    ):
        waiting = asyncio.gather(waits(first, COUNT // 2), waits(second, COUNT // 2))
        await node.has_received(COUNT)
        await node.end(COMMITTED)
        await waiting
    assert list(node.peers.values()) == [COUNT // 2] * 2


@asynccontextmanager
async def listening(node, address, credentials=None):
    server = grpc.aio.server(options=[("grpc.max_concurrent_streams", MAX_STREAMS)])
    add_SagaServiceServicer_to_server(node, server)
    port = server.add_secure_port(address, credentials) if credentials else server.add_insecure_port(address)
    await server.start()
    try:
        yield port
    finally:
        await server.stop(None)


async def test_waits_leave_room_on_a_unix_socket(tmp_path_factory):
    address = f"unix:{tmp_path_factory.mktemp('s')}/api"
    async with listening(node := Node(), address), SagaClient(address) as client:
        await assert_room(node, client, waits(client))


async def test_waits_leave_room_with_tls_and_a_token(tmp_path):
    authority = Authority(tmp_path)
    certificate, key = authority.issue("node")
    tls = Credentials(cert_file=certificate, key_file=key)
    name = [("grpc.ssl_target_name_override", HOST)]
    credentials = Credentials(ca_file=authority.certificate, token="secret")
    async with (
        listening(node := Node(), "127.0.0.1:0", tls.for_server()) as port,
        SagaClient(f"127.0.0.1:{port}", credentials=credentials, options=name) as client,
    ):
        await assert_room(node, client, waits(client))
    assert {call.metadata["authorization"] for call in node.received} == {"Bearer secret"}


async def test_watches_of_a_sync_client_leave_room():
    def program(address):
        with SyncSagaClient(address) as client:
            watches = [client.watch("s") for _ in range(COUNT)]
            return [next(watch).state for watch in watches] + [client.get("s").state]

    async with serving(node := Node(), max_streams=MAX_STREAMS) as address, asyncio.timeout(30):
        assert await asyncio.to_thread(program, address) == [Saga.STATE_RUNNING] * (COUNT + 1)
    assert len(node.peers) == 2


async def test_starts_and_steps_leave_room_and_end_with_the_client():
    async with serving(node := Node(), max_streams=MAX_STREAMS) as address, SagaClient(address) as client:
        api = client._connection()
        kinds = [(api.sagas.StartSaga, StartSagaRequest()), (api.sagas.ExecuteStep, ExecuteStepRequest())]
        calls = [asyncio.create_task(api.call_once(*kind, timeout_s=60)) for kind in kinds * (COUNT // 2)]
        await node.has_received(COUNT)
        assert (await client.get("s")).state == Saga.STATE_RUNNING
        await client.close()
        assert {type(error) for error in await asyncio.gather(*calls, return_exceptions=True)} == {ClientClosedError}


async def test_waits_of_every_connection_move_to_the_next_node(monkeypatch):
    monkeypatch.setattr(failover.random, "shuffle", lambda _: None)
    async with (
        serving(draining := Node(), max_streams=MAX_STREAMS) as first,
        serving(healthy := Node(), max_streams=MAX_STREAMS) as second,
        SagaClient(f"{first},{second}") as client,
    ):
        waiting = waits(client)
        await draining.has_received(COUNT)
        draining.refusals.append(Refusal(grpc.StatusCode.UNAVAILABLE, details=[error_info("STOPPING")]))
        await client.get("s")
        await assert_room(healthy, client, waiting)


async def test_only_an_idle_extra_connection_closes(monkeypatch):
    monkeypatch.setattr(failover, "IDLE_CHECK_S", 0.01)
    monkeypatch.setattr(failover, "CALLS_PER_CONNECTION", 1)

    async def close(channel, original):
        await original()
        closed.append(channel)

    async with serving(node := Node()) as address, SagaClient(address) as client, AsyncExitStack() as stack:
        watches = [await stack.enter_async_context(aclosing(client.watch("s"))) for _ in range(3)]
        for watch in watches:
            await anext(watch)
        channels = [each.channel for each in client._connection().failover._connections]
        closed = []
        for channel in channels:
            monkeypatch.setattr(channel, "close", partial(close, channel, channel.close))
        await watches[0].aclose()
        await watches[2].aclose()
        await eventually(lambda: closed, what="a connection closes")
        await node.end(COMMITTED)

        assert (await anext(watches[1])).state == Saga.STATE_COMMITTED
        assert channels[0] not in closed
        assert closed[0] is channels[2]

    assert len(node.received) == 3


async def test_a_probe_covers_each_connection_with_new_calls(monkeypatch):
    monkeypatch.setattr(failover, "CALLS_PER_CONNECTION", 2)
    node = Node()
    node.sagas[""] = Saga()  # for the probe's empty request

    async def probed_peers():
        node.peers.clear()
        await channel.probe("/amends.v1.SagaService/GetSaga", 30)
        return len(node.peers)

    async with serving(node) as address:
        channel = failover.FailoverChannel(address, lambda target, options: open_channel(target, None, options))
        request = WaitSagaRequest(saga_id="s", wait_timeout=timedelta(minutes=1))
        calls = [SagaServiceStub(channel).WaitSaga(request) for _ in range(5)]
        await node.has_received(len(calls))
        assert [await probed_peers(), await probed_peers()] == [3, 1]
        await channel.close()
