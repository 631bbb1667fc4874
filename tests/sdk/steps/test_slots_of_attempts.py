"""What a worker tells a node that holds a slot of a `total_concurrency` for an attempt whose call has ended."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from amends._steps.servers import sync_server
from amends.internal.v1alpha1.long_step_service_pb2 import WatchAttemptRequest
from amends.internal.v1alpha1.long_step_service_pb2_grpc import LongStepServiceStub
from amends.participant import SyncStepInterceptor
from shop.inventory.v1.inventory_pb2 import ReserveResponse
from shop.inventory.v1.inventory_pb2_grpc import InventoryServiceServicer, add_InventoryServiceServicer_to_server
from tests.support.participant.calls import as_step
from tests.support.participant.plain_client import given_up, reserve
from tests.support.waiting import eventually


class Inventory(InventoryServiceServicer):
    def __init__(self):
        self.run_count = 0
        self.may_finish = threading.Event()

    def Reserve(self, request, context):
        self.run_count += 1
        self.may_finish.wait(30)
        return ReserveResponse()


async def is_running(channel, attempt):
    request = WatchAttemptRequest(ledger="default", key="order-1/reserve/action", attempt=attempt, stop=True)
    with pytest.raises(grpc.aio.AioRpcError) as answer:
        await LongStepServiceStub(channel).WatchAttempt(request, timeout=30)
    return answer.value.code() is grpc.StatusCode.UNIMPLEMENTED


async def test_retry_that_ends_while_it_waits_for_the_key_is_not_running_and_never_starts(monkeypatch):
    """A thread of a sync server goes on waiting after its call is cancelled. Its slot is free by then."""
    waiting_steps = []

    def wait_in_thread(other, step, wait=sync_server.wait_in_thread):
        waiting_steps.append(step)
        wait(other, step)

    monkeypatch.setattr(sync_server, "wait_in_thread", wait_in_thread)
    inventory = Inventory()
    interceptor = SyncStepInterceptor("inventory")
    server = grpc.server(ThreadPoolExecutor(4), interceptors=[interceptor])
    add_InventoryServiceServicer_to_server(inventory, server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()

    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            first = asyncio.create_task(reserve(channel, as_step()))
            await eventually(lambda: inventory.run_count, what="the first attempt")
            retry = asyncio.create_task(reserve(channel, as_step(amends_attempt="2")))
            await eventually(lambda: waiting_steps, what="the retry")
            await given_up(retry)

            assert await is_running(channel, attempt=1)
            assert not await is_running(channel, attempt=2)

            inventory.may_finish.set()
            await first
            assert await asyncio.to_thread(interceptor.wait_idle, 30)
            assert inventory.run_count == 1
    finally:
        inventory.may_finish.set()
        await asyncio.to_thread(server.stop(None).wait)
