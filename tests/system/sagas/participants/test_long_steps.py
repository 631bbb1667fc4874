"""Long steps on each kind of server, with a real coordinator."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta

import grpc
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, sessionmaker

from amends import (
    Announcer,
    Committed,
    Compensated,
    DefinitionError,
    ParticipantServer,
    Saga,
    Service,
    StepInterceptor,
    StepStopped,
    SyncStepInterceptor,
    barrier,
    current_step,
    method,
)
from backups.v1 import backups_pb2 as pb
from backups.v1.backups_pb2_grpc import BackupServiceServicer, add_BackupServiceServicer_to_server
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import eventually, pause

pytestmark = pytest.mark.slow

HEARTBEAT = timedelta(seconds=3)
CHUNK_S = 0.02
BOUND_S = 30
Restore = method(BackupServiceServicer.Restore, pb.RestoreRequest, pb.RestoreResponse)


@dataclass
class Order:
    name: str = "db"


class AsyncBackups(BackupServiceServicer):
    def __init__(self):
        self.log = []

    async def Restore(self, request, context):
        while True:
            await pause(CHUNK_S)
            self.write_chunk()
            if request.is_corrupt:
                await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the backup is corrupt")

    async def Discard(self, request, context):
        self.log.append("discard")
        return pb.DiscardResponse()

    def write_chunk(self):
        self.log.append("chunk")
        current_step().report("copying", checkpoint=len(self.log))


class SyncBackups(AsyncBackups):
    def Restore(self, request, context):
        while True:
            threading.Event().wait(CHUNK_S)
            self.write_chunk()
            if request.is_corrupt:
                context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the backup is corrupt")

    def Discard(self, request, context):
        self.log.append("discard")
        return pb.DiscardResponse()


@asynccontextmanager
async def participant_server(coordinator, servicer, **options):
    server = ParticipantServer("backups", coordinator=coordinator.address, **options)
    server.add(servicer)
    async with server:
        await server.announced()
        yield


@asynccontextmanager
async def own_aio_server(coordinator, servicer):
    server = grpc.aio.server(interceptors=[StepInterceptor("backups")])
    add_BackupServiceServicer_to_server(servicer, server)
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        async with Announcer("backups", coordinator=coordinator.address, address=address, servicers=[servicer]):
            yield
    finally:
        await server.stop(None)


@asynccontextmanager
async def own_sync_server(coordinator, servicer):
    server = grpc.server(ThreadPoolExecutor(2), interceptors=[SyncStepInterceptor("backups")])
    add_BackupServiceServicer_to_server(servicer, server)
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    try:
        async with Announcer(
            "backups", coordinator=coordinator.address, address=address, servicers=[servicer], capacity=1
        ):
            yield
    finally:
        server.stop(None)


SERVERS = [
    (participant_server, AsyncBackups),
    (participant_server, SyncBackups),
    (own_aio_server, AsyncBackups),
    (own_sync_server, SyncBackups),
]


@pytest.fixture
async def coordinator(tmp_path):
    async with in_process_coordinator(tmp_path, abort_grace_s=0.2) as coordinator:
        yield coordinator


async def start(coordinator, action, **options):
    saga = Saga("restore", input=Order)
    saga.step("restore", action, **options)
    return await coordinator.client.start(saga, Order(), saga_id="s")


async def first_progress(handle):
    async with asyncio.timeout(BOUND_S):
        async for saga in handle.watch():
            if saga.intents and saga.intents[0].progress:
                return saga.intents[0].progress
    pytest.fail("the saga ended without a report")


@pytest.mark.parametrize(("serve", "servicer_class"), SERVERS)
async def test_servicer_stops_before_its_compensation(coordinator, serve, servicer_class):
    """The handler has confirmed its stop, so the rollback needs no assumption (S4, S5)."""
    servicer = servicer_class()

    async with serve(coordinator, servicer):
        handle = await start(coordinator, Restore())
        progress = await first_progress(handle)
        await handle.abort("the customer cancelled")
        result = await handle.wait()

    assert progress == '"copying"'
    assert servicer.log[-2:] == ["chunk", "discard"]
    assert isinstance(result, Compensated)
    assert not result.unproven


@pytest.mark.parametrize(("serve", "servicer_class"), SERVERS[::3])
async def test_rejection_code_after_a_checkpoint_is_compensated(coordinator, serve, servicer_class):
    servicer = servicer_class()

    async with serve(coordinator, servicer):
        handle = await start(coordinator, Restore(is_corrupt=True))
        result = await handle.wait()

    assert servicer.log == ["chunk", "discard"]
    assert result.failure.reason == "FAILED_PRECONDITION"


async def test_stopped_transaction_keeps_nothing(coordinator, tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path / 'rows.db'}")
    barrier.TABLES.create_all(engine)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE row (name TEXT)"))
    rows = Service("long_steps.Rows", barrier=sessionmaker(engine))
    problems = []

    @rows.transaction(heartbeat=HEARTBEAT)
    def load(session: Session, name: str) -> None:
        try:
            current_step().report(checkpoint=1)
        except DefinitionError as error:
            problems.append(str(error))
        while True:
            session.execute(text("INSERT INTO row VALUES (:name)"), {"name": name})
            threading.Event().wait(CHUNK_S)
            current_step().report("loading")

    @load.compensate
    def unload(session: Session, name: str) -> None:
        problems.append("there was nothing to undo")

    async with participant_server(coordinator, rows):
        handle = await start(coordinator, load("db"))
        await first_progress(handle)
        await handle.abort("the customer cancelled")
        result = await handle.wait()

    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM row")) == 0
    assert problems == ["step restore reports a checkpoint in a transaction, which keeps none of its work if it stops"]
    assert not result.unproven
    engine.dispose()


async def test_retry_does_not_wait_for_a_thread_that_hangs_at_the_only_worker(coordinator):
    service = Service("long_steps.Hanging", barrier=False)
    woken = threading.Event()
    log = []

    @service.step(heartbeat=timedelta(seconds=1), compensation=False)
    def restore(name: str) -> None:
        step = current_step()
        if step.last_checkpoint(int) == 7:
            return
        step.report(checkpoint=7)
        woken.wait(BOUND_S)
        try:
            step.report()
        except StepStopped:
            log.append("stopped")
            raise

    async with participant_server(coordinator, service):
        result = await (await start(coordinator, restore("db"))).wait()
        was_still_hanging = not log
        woken.set()
        await eventually(lambda: log == ["stopped"], what="the hung handler has stopped at its next report")

    assert isinstance(result, Committed)
    assert was_still_hanging


async def test_step_without_a_heartbeat_can_only_learn_that_its_call_has_ended(coordinator):
    service = Service("long_steps.Plain", barrier=False)
    log = []

    @service.step(timeout=timedelta(hours=1), compensation=False)
    def restore(name: str) -> None:
        try:
            current_step().report("copying")
        except DefinitionError as error:
            log.append(str(error))
        try:
            while True:
                threading.Event().wait(CHUNK_S)
                current_step().report()
        finally:
            log.append("stopped")

    async with participant_server(coordinator, service):
        handle = await start(coordinator, restore("db"))
        await eventually(lambda: log, what="the step runs")
        await handle.abort("the customer cancelled")
        await handle.wait()
        await eventually(lambda: log[-1] == "stopped", what="the step has stopped")

    assert "the action of step restore has no heartbeat=" in log[0]


class RefuseQuestions(grpc.aio.ServerInterceptor):
    def __init__(self):
        self.count = 0

    async def intercept_service(self, continuation, handler_call_details):
        if not handler_call_details.method.endswith("/WatchAttempt"):
            return await continuation(handler_call_details)
        self.count += 1
        return None


def quiet_service(is_done, **options):
    service = Service("long_steps.Quiet", barrier=False)

    @service.step(timeout=timedelta(hours=1), compensation=False, **options)
    async def restore(name: str) -> None:
        await eventually(is_done, what="the step may end")

    return service, restore


@pytest.mark.parametrize("cause", ["an interceptor refuses the questions", "the worker's code has no heartbeat"])
async def test_step_that_cannot_be_asked_is_not_silent(coordinator, cause, monkeypatch):
    monkeypatch.setattr("amends_coordinator.calls.watching.SHORTEST_PERMIT_S", 0.3)
    loop = asyncio.get_running_loop()
    end_s = loop.time() + 2
    service, restore = quiet_service(lambda: loop.time() > end_s, heartbeat=timedelta(seconds=0.3))
    interceptors = [RefuseQuestions()]
    if "worker" in cause:
        service, _ = quiet_service(lambda: loop.time() > end_s)
        interceptors = []

    async with participant_server(coordinator, service, interceptors=interceptors):
        handle = await start(coordinator, restore("db"))
        result = await handle.wait()

    assert isinstance(result, Committed)
    assert (await handle.get()).intents[0].attempt_count == 1
