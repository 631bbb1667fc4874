"""A function's call that soon gets its slot is stored once, with its attempt. Other events still stop it (S13)."""

import asyncio
from collections import defaultdict
from datetime import timedelta

import pytest

from amends import Committed, Compensated, RunningSaga, Service, current_step, embedded
from amends._client.connection.channel import open_channel
from amends.v1.operator_service_pb2 import PlaceHoldRequest, ReleaseHoldRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends_coordinator.engine.execution import executor, saga_writer
from amends_coordinator.engine.execution.saga_writer import SagaWriter
from amends_coordinator.engine.execution.supervisor import Supervisor
from amends_coordinator.system import SystemClock
from tests.support.waiting import eventually

pytestmark = pytest.mark.invariant("S13")

HOUR = timedelta(hours=1)
BOUND = timedelta(seconds=60)
SHORT_TIMEOUT = timedelta(seconds=20)

shop = Service("waiting.Shop", barrier=False)
calls = []
gates = defaultdict(asyncio.Event)


@shop.step(total_concurrency=1, timeout=HOUR)
async def book(seat: str) -> None:
    calls.append(f"book {seat}, attempt {current_step().attempt}")
    await gates["book"].wait()


@book.compensate
async def unbook(seat: str) -> None:
    calls.append(f"unbook {seat}")


@shop.saga(timeout=HOUR)
async def block(saga: RunningSaga) -> None:
    await saga.call(book("A"))


@shop.saga(timeout=HOUR)
async def buy(saga: RunningSaga) -> None:
    await saga.call(book("B"))


@shop.saga(timeout=HOUR)
async def buy_for_good(saga: RunningSaga) -> None:
    await saga.pivot(book("B"))


@shop.saga(timeout=timedelta(seconds=1))
async def buy_at_once(saga: RunningSaga) -> None:
    await saga.call(book("B"))


@shop.saga(timeout=SHORT_TIMEOUT, repair_timeout=HOUR)
async def buy_or_stop(saga: RunningSaga) -> None:
    await saga.call(book("B"))


@pytest.fixture(autouse=True)
def no_timers(monkeypatch):
    """Only a slot or another event ends a wait."""
    monkeypatch.setattr(executor, "ANSWER_DELAY_US", 3_600_000_000)
    monkeypatch.setattr(saga_writer, "UNSTORED_WAIT_S", 3_600)
    calls.clear()
    gates.clear()


@pytest.fixture
def written(monkeypatch):
    """The decisions that the executors have tried to write."""
    append = SagaWriter._append
    decisions = []

    async def record(writer, decision):
        decisions.append(decision)
        return await append(writer, decision)

    monkeypatch.setattr(SagaWriter, "_append", record)
    return decisions


@pytest.fixture
def start_waiting(monkeypatch):
    """Return a function that fills the only slot, and starts a saga whose call then waits without a write."""
    await_slot = SagaWriter._await_slot
    writers = []

    async def record(writer, *arguments):
        writers.append(writer)
        return await await_slot(writer, *arguments)

    async def start(client, saga):
        await fill_slot(client)
        handle = await client.start(saga)
        await eventually(lambda: any(writer._slot_wait for writer in writers), what="the call waits for its slot")
        return handle

    monkeypatch.setattr(SagaWriter, "_await_slot", record)
    return start


@pytest.fixture
async def client(url):
    async with embedded(url, services=[shop], name="shop") as client:
        yield client
        gates["book"].set()


async def fill_slot(client):
    await client.start(block())
    await eventually(lambda: calls, what="the slot is taken")


def queued_calls(decisions):
    return [call for decision in decisions for call in decision.records.intents if call.waits_for]


async def test_short_wait_is_not_stored(client, written, start_waiting):
    handle = await start_waiting(client, buy())
    released_us = SystemClock().now()

    gates["book"].set()
    outcome = await handle.wait(timeout=BOUND)

    _launch, call, *_ = (await handle.get()).intents
    assert isinstance(outcome, Committed)
    assert not queued_calls(written)
    assert call.attempts[0].start_time.ToMicroseconds() >= released_us


async def test_long_wait_is_stored(client, written, monkeypatch):
    monkeypatch.setattr(saga_writer, "UNSTORED_WAIT_S", 0.01)
    await fill_slot(client)

    handle = await client.start(buy())
    await eventually(lambda: queued_calls(written), what="the call is stored as queued")
    gates["book"].set()

    assert isinstance(await handle.wait(timeout=BOUND), Committed)
    assert calls == ["book A, attempt 1", "book B, attempt 1"]


@pytest.mark.parametrize("saga", [buy, buy_for_good], ids=["step", "pivot"])
async def test_abort_ends_the_wait(client, start_waiting, saga):
    handle = await start_waiting(client, saga())

    await handle.abort()

    assert isinstance(await handle.wait(timeout=BOUND), Compensated)
    assert calls == ["book A, attempt 1"]


@pytest.mark.parametrize("saga", [buy, buy_for_good], ids=["step", "pivot"])
async def test_abort_at_another_node_stops_a_call_that_gets_its_slot(client, start_waiting, monkeypatch, saga):
    handle = await start_waiting(client, saga())
    monkeypatch.setattr(Supervisor, "request_reload", lambda *_: None)

    await handle.abort()
    gates["book"].set()

    assert isinstance(await handle.wait(timeout=BOUND), Compensated)
    assert calls == ["book A, attempt 1"]


@pytest.mark.slow
async def test_timeout_ends_the_wait(client):
    await fill_slot(client)

    handle = await client.start(buy_at_once())

    assert isinstance(await handle.wait(timeout=BOUND), Compensated)
    assert calls == ["book A, attempt 1"]


async def test_slot_after_the_timeout_is_used_only_after_a_retry(client, written, start_waiting, monkeypatch):
    handle = await start_waiting(client, buy_or_stop())
    now = SystemClock.now
    monkeypatch.setattr(SystemClock, "now", lambda clock: now(clock) + SHORT_TIMEOUT // timedelta(microseconds=1))

    gates["book"].set()
    await eventually(lambda: any(decision.saga.is_stopped for decision in written), what="the saga stops")
    _launch, call = (await handle.get()).intents
    assert not call.attempts

    await handle.retry("a seat is free")
    assert isinstance(await handle.wait(timeout=BOUND), Committed)
    assert len(calls) == 2


async def test_hold_keeps_back_a_call_that_gets_its_slot(client, written, start_waiting):
    handle = await start_waiting(client, buy())
    hold = {"scope": "SCOPE_DEFINITION", "target": "buy", "reason": "incident"}

    def is_held():
        return any(call.was_held for decision in written for call in decision.records.intents)

    async with open_channel(client.target) as channel:
        await OperatorServiceStub(channel).PlaceHold(PlaceHoldRequest(**hold))
        gates["book"].set()
        await eventually(is_held, what="the call meets the hold")
        assert calls == ["book A, attempt 1"]
        await OperatorServiceStub(channel).ReleaseHold(ReleaseHoldRequest(**hold))

    assert isinstance(await handle.wait(timeout=BOUND), Committed)
    assert len(calls) == 2


async def test_shutdown_stores_the_call_without_an_attempt(url, written, start_waiting):
    async def release_once_stored():
        await eventually(lambda: queued_calls(written), what="the call is stored as queued")
        gates["book"].set()

    async with asyncio.TaskGroup() as tasks, embedded(url, services=[shop], name="shop") as client:
        handle = await start_waiting(client, buy())
        tasks.create_task(release_once_stored())

    async with embedded(url, services=[shop], name="shop") as client:
        outcome = await client.handle(buy, handle.saga_id).wait(timeout=BOUND)

    assert isinstance(outcome, Committed)
    assert calls == ["book A, attempt 1", "book B, attempt 1"]
