"""A participant names each handler that is still running after its deadline."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from types import SimpleNamespace

import grpc
import pytest

import amends
from amends import ParticipantServer, Saga, Service, SyncStepInterceptor
from amends._steps.limits import watchdog
from shop.inventory.v1.inventory_pb2 import ReserveRequest, ReserveResponse
from shop.inventory.v1.inventory_pb2_grpc import InventoryServiceStub, add_InventoryServiceServicer_to_server
from tests.support.participant.calls import NO_COORDINATOR, RESERVE, Inventory, SyncInventory, as_step
from tests.support.waiting import GROWING_TIMEOUTS_S, eventually, eventually_blocking, pause

pytestmark = pytest.mark.slow

BOUND_S = 60
TIMEOUT_S = 1


@dataclass
class Job:
    number: int = 0


@pytest.fixture(autouse=True)
def quick_checks(monkeypatch):
    monkeypatch.setattr(watchdog, "CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(watchdog, "GRACE_S", 0.1)


def warnings(caplog):
    return [message for message in caplog.messages if "has outlived its deadline" in message]


def hang_until_named(caplog):
    eventually_blocking(lambda: warnings(caplog), what="the handler is named", bound_s=BOUND_S)


@asynccontextmanager
async def serving(reserve):
    server = ParticipantServer("inventory", coordinator=NO_COORDINATOR, stop_grace_s=0)
    server.add(Inventory(reserve))
    async with server, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        yield channel


async def time_out(channel, began):
    """Call with growing timeouts, until one is long enough for the handler to set `began`. Return the status code."""
    send = InventoryServiceStub(channel).Reserve
    for timeout_s in GROWING_TIMEOUTS_S:
        code = await send(ReserveRequest(), metadata=as_step("limited"), timeout=timeout_s).code()
        if began.is_set():
            return code
    pytest.fail("no call reached the handler")


async def test_embedded_def_step_is_named_with_what_it_holds(caplog, tmp_path):
    service = Service("watched.Desk", barrier=False, timeout=timedelta(seconds=TIMEOUT_S), concurrency=1)

    @service.step(rate=100)
    def pay(job: Job) -> None:
        hang_until_named(caplog)

    saga = Saga("watched", input=Job)
    saga.pivot("charge", pay(saga.input))
    async with amends.embedded(f"sqlite:///{tmp_path}/sagas.db", services=[service]) as client:
        await client.run(saga, Job(), saga_id="order-1")
    [warning] = warnings(caplog)
    assert warning.startswith("the handler of watched.Desk/Pay has outlived its deadline: the action of step 'charge'")
    assert "in saga 'order-1' has run for " in warning
    assert "it holds its idempotency key, a thread, a slot of watched.Desk. " in warning


@pytest.mark.parametrize("blocks_loop", [False, True])
async def test_async_handler_that_is_not_cancelled_is_named(caplog, blocks_loop):
    began = asyncio.Event()
    ended = asyncio.Event()

    async def reserve(request, context):
        began.set()
        if blocks_loop:
            hang_until_named(caplog)
        while not warnings(caplog):
            with suppress(asyncio.CancelledError):
                await pause()
        ended.set()
        return ReserveResponse()

    async with serving(reserve) as channel:
        await time_out(channel, began)
        await eventually(ended.is_set, what="the handler has ended")
    [warning] = warnings(caplog)
    assert RESERVE in warning
    assert "it holds its idempotency key. " in warning


async def test_cancelled_handler_and_call_without_deadline_are_not_named(caplog, monkeypatch):
    began = asyncio.Event()
    may_return = asyncio.Event()
    running = []
    checks = []
    check = watchdog.Watchdog._check
    monkeypatch.setattr(watchdog.Watchdog, "_check", lambda self: checks.append(check(self)))
    monkeypatch.setattr(watchdog, "GRACE_S", BOUND_S)

    async def reserve(request, context):
        running.append(request.sku)
        if request.sku != "unlimited":
            began.set()
        try:
            await may_return.wait()
        finally:
            running.remove(request.sku)
        return ReserveResponse()

    async def whole_check():
        earlier_count = len(checks)
        await eventually(lambda: len(checks) >= earlier_count + 2, what="a check has begun and ended")

    async with serving(reserve) as channel:
        send = InventoryServiceStub(channel).Reserve
        unlimited = send(ReserveRequest(sku="unlimited"), metadata=as_step("unlimited"))
        assert await time_out(channel, began) is grpc.StatusCode.DEADLINE_EXCEEDED

        await eventually(lambda: running == ["unlimited"], what="the handler with a deadline is cancelled")
        await whole_check()
        monkeypatch.setattr(watchdog, "GRACE_S", -2 * BOUND_S)  # Every call that is still watched is overdue.
        await whole_check()
        may_return.set()
        await unlimited

    assert not warnings(caplog)


async def test_handler_is_not_blamed_for_a_pause_of_its_process(caplog, monkeypatch):
    has_woken = threading.Event()
    has_returned = threading.Event()
    clock = SimpleNamespace(now_s=0.0)

    def sleep(_seconds):
        """The first sleep outlasts the call's deadline. The second begins after any check, and awaits the reply."""
        if clock.now_s:
            has_woken.set()
            has_returned.wait(BOUND_S)
        clock.now_s = 2 * BOUND_S

    async def reserve(request, context):
        await eventually(has_woken.is_set, what="the process runs again")
        return ReserveResponse()

    monkeypatch.setattr(watchdog, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: clock.now_s))
    async with serving(reserve) as channel:
        await InventoryServiceStub(channel).Reserve(ReserveRequest(), metadata=as_step("paused"), timeout=BOUND_S)
    has_returned.set()

    assert not warnings(caplog)


def test_sync_server_reports_each_call_once_and_then_ends_the_thread(caplog, monkeypatch):
    call_count = 3
    all_began = threading.Barrier(call_count + 1)
    first_check = threading.Event()
    may_return = threading.Event()
    monkeypatch.setattr(watchdog, "GRACE_S", -2 * BOUND_S)  # Every call is overdue at the first check.
    check = watchdog.Watchdog._check
    monkeypatch.setattr(watchdog.Watchdog, "_check", lambda self: first_check.wait(BOUND_S) and check(self))
    earlier_threads = set(threading.enumerate())

    def reserve(request, context):
        all_began.wait(BOUND_S)
        may_return.wait(BOUND_S)
        return ReserveResponse()

    steps = SyncStepInterceptor("inventory")
    server = grpc.server(ThreadPoolExecutor(call_count), interceptors=[steps])
    add_InventoryServiceServicer_to_server(SyncInventory(reserve), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()

    try:
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            send = InventoryServiceStub(channel).Reserve.future
            steps_sent = [as_step(f"s-{number}") for number in range(call_count)]
            calls = [send(ReserveRequest(), metadata=step, timeout=BOUND_S) for step in steps_sent]
            all_began.wait(BOUND_S)
            [thread] = [new for new in set(threading.enumerate()) - earlier_threads if new.name == "amends-watchdog"]
            first_check.set()
            thread.join(BOUND_S)  # The handlers still run, but none is reported twice.
            may_return.set()

            assert {call.code() for call in calls} == {grpc.StatusCode.OK}
    finally:
        server.stop(None)

    assert len(warnings(caplog)) == call_count
    assert not thread.is_alive()
