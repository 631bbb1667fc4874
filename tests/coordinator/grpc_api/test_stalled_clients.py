"""A client that stalls delays no other, and the reads that queue behind it hold little memory."""

import asyncio
import gc
from contextlib import aclosing
from types import SimpleNamespace

import grpc
import pytest

from amends.testing import run
from amends.v1 import saga_service_pb2 as pb
from amends_coordinator.core.model.states import SagaState
from amends_coordinator.engine import watch
from amends_coordinator.engine.commands import CommandRunner
from amends_coordinator.grpc_api import message_budget, read_queue, server
from amends_coordinator.grpc_api.dependencies import ApiSettings
from amends_coordinator.grpc_api.message_budget import LONGEST_READ_S, UNREAD_COUNT, MessageBudget, RequestBudget
from amends_coordinator.grpc_api.servicers import saga_service
from amends_coordinator.ports.ledger import StoredSaga
from scenario.v1.scenario_pb2 import ScenarioInput, ScenarioOutput
from tests.coordinator.grpc_api.large_sagas import NOTE, copies
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def call(peer, *, stalls=False):
    """The context of a call whose request arrives at once or never."""
    arrived = asyncio.Event()
    if not stalls:
        arrived.set()
    return SimpleNamespace(peer=lambda: peer, invocation_metadata=tuple, read=arrived.wait)


@pytest.mark.parametrize(
    ("peers", "delay_s"),
    [(["other"] * 150, 0), (list(map(str, range(150))), 0), (["own"] * 150, LONGEST_READ_S), (["own"] * 400, 0)],
    ids=["another connection", "many connections", "same connection", f"more than {UNREAD_COUNT} calls"],
)
def test_stalled_uploads_delay_a_request_by_a_constant_at_most(peers, delay_s):
    async def main():
        budget = RequestBudget(1 << 30)
        stalled = [asyncio.create_task(budget.read(call(peer, stalls=True))) for peer in peers]
        await asyncio.sleep(0)
        await budget.read(call("own"))
        for task in stalled:
            task.cancel()
        return message_budget.request_age_s()

    assert run(main) == pytest.approx(delay_s, abs=0.01)


@pytest.mark.parametrize(("host", "delay_s"), [("127.0.0.1", 0), ("127.0.0.2", LONGEST_READ_S)])
def test_connections_of_one_host_share_the_limit_of_unread_calls(host, delay_s):
    async def main():
        budget = RequestBudget(1 << 30)
        peers = ["ipv4:127.0.0.1:1"] * 90 + [f"ipv4:{host}:{port}" for port in (2, 3)] * 90
        stalled = [asyncio.create_task(budget.read(call(peer, stalls=True))) for peer in peers]
        await asyncio.sleep(0)
        await budget.read(call(peers[0]))
        for task in stalled:
            task.cancel()
        return message_budget.request_age_s()

    assert run(main) == pytest.approx(delay_s, abs=0.01)


def test_flow_control_windows_may_grow():
    """With fixed windows, heartbeats queue behind uploads on a distant link."""
    settings = ApiSettings(host="", port=0, ledger_name="", payload_limit_bytes=1)
    assert dict(server._options(settings)).get("grpc.http2.bdp_probe", 1)


async def test_call_without_a_request_fails_at_once_and_an_oversized_one_keeps_its_status(tmp_path, caplog):
    async with (
        in_process_coordinator(tmp_path) as coordinator,
        grpc.aio.insecure_channel(coordinator.address) as channel,
    ):
        send = channel.stream_unary("/amends.v1.SagaService/StartSaga")
        with pytest.raises(grpc.aio.AioRpcError, match="without a request message") as empty:
            await send(iter([]), timeout=10)
        with pytest.raises(grpc.aio.AioRpcError) as oversized:
            await channel.unary_unary("/amends.v1.SagaService/StartSaga")(bytes(5 << 20), timeout=10)

    assert empty.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert oversized.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_signal_has_the_time_at_which_its_call_arrived(tmp_path, monkeypatch):
    ages_s = []
    signal = CommandRunner.signal

    async def recording(runner, *arguments, arrival_time, **options):
        ages_s.append((runner._context.clock.now() - arrival_time) / 1e6)
        return await signal(runner, *arguments, arrival_time=arrival_time, **options)

    monkeypatch.setattr(CommandRunner, "signal", recording)
    monkeypatch.setattr(saga_service, "request_age_s", lambda: 100.0)
    async with in_process_coordinator(tmp_path) as coordinator:
        await (await coordinator.client.start(copies(0), ScenarioInput())).signal("go", ScenarioOutput())
    assert ages_s[0] >= 100


READS = {
    "get": lambda sagas, saga_id: sagas.GetSaga(pb.GetSagaRequest(saga_id=saga_id)),
    "wait": lambda sagas, saga_id: sagas.WaitSaga(pb.WaitSagaRequest(saga_id=saga_id, wait_timeout={"nanos": 1_000})),
    "watch": lambda sagas, saga_id: sagas.WatchSaga(pb.WatchSagaRequest(saga_id=saga_id)).read(),
}


@pytest.mark.parametrize("kind", READS)
async def test_queued_reads_do_not_each_keep_their_saga(tmp_path, monkeypatch, kind):
    queued = []
    has_room = asyncio.Event()
    reserve = MessageBudget.reserve
    given = ScenarioInput(note=NOTE * 2)
    ids = [f"queued-{kind}-{number}" for number in range(3)]

    async def blocked(budget, size_bytes):
        queued.append(size_bytes)
        await has_room.wait()
        return await reserve(budget, size_bytes)

    async with in_process_coordinator(tmp_path) as coordinator:
        for saga_id in ids:
            await coordinator.client.start(copies(0), given, saga_id=saga_id)
        monkeypatch.setattr(read_queue, "QUEUED_READS_BYTES", 1)
        monkeypatch.setattr(MessageBudget, "reserve", blocked)
        reads = asyncio.gather(*(READS[kind](coordinator.sagas, saga_id) for saga_id in ids * 3))
        await eventually(lambda: len(queued) == 9, what="all reads are queued")
        assert len(held_by_reads(ids)) == 1

        has_room.set()
        assert [each.saga.input.value for each in await reads] == [given.SerializeToString()] * 9


async def test_watch_that_is_still_sending_drops_a_newer_version_and_loads_it_later(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "KEPT_SAGA_COUNT", 0)
    hubs = []
    subscribe = watch.WatchHub.subscribe
    monkeypatch.setattr(watch.WatchHub, "subscribe", lambda hub, *a, **k: hubs.append(hub) or subscribe(hub, *a, **k))

    async with in_process_coordinator(tmp_path) as coordinator:
        handle = await coordinator.client.start(copies(0), ScenarioInput(note=NOTE), saga_id="changed")
        await coordinator.sagas.WaitSaga(pb.WaitSagaRequest(saga_id="changed", wait_timeout={"nanos": 1_000}))
        async with aclosing(hubs[0].watch("changed", known_version=0)) as changes:
            await anext(changes)
            await handle.signal("go", ScenarioOutput())
            await handle.wait()
            assert not held_by_reads(["changed"])
            assert (await anext(changes)).saga.state is SagaState.COMMITTED


def held_by_reads(ids):
    """The ids of the sagas in the variables of coroutines, generators and subscriptions that serve reads."""
    found = set()
    for holder in gc.get_objects():
        if type(holder).__name__ in {"coroutine", "async_generator"}:
            frame = getattr(holder, "cr_frame", None) or getattr(holder, "ag_frame", None)
            if frame is not None and frame.f_code.co_filename.endswith(("reading.py", "read_queue.py", "watch.py")):
                for value in frame.f_locals.values():
                    held = getattr(value, "latest", None) or getattr(value, "stored", value)
                    found |= {held.saga.id} if isinstance(held, StoredSaga) else set()
    return found & set(ids)
