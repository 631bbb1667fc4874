"""`total_concurrency` beside the other features. Two workers serve one node, so neither can keep the limit alone."""

import asyncio
import threading
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from datetime import timedelta

import httpx
import pytest

from amends import (
    Committed,
    Compensated,
    DefinitionError,
    ParticipantServer,
    Rejected,
    Retry,
    RunningSaga,
    Saga,
    Service,
    TryLater,
    current_step,
)
from amends._protocol import long_steps
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from tests.support.api.samples import files_of
from tests.support.processes import free_port
from tests.support.scenarios.commands import cli, until_listed
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import eventually, pause

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

HOUR = timedelta(hours=1)
BOUND = timedelta(seconds=60)


@dataclass
class Job:
    name: str


class Vendor:
    """Records the order of its jobs, and how many have run at once. A job ends only while `is_open` is set."""

    def __init__(self):
        self.jobs = []
        self.running = []
        self.highest_count = 0
        self.is_open = asyncio.Event()
        self.is_open.set()

    @contextmanager
    def job(self, name):
        self.jobs.append(name)
        self.running.append(name)
        self.highest_count = max(self.highest_count, len(self.running))
        try:
            yield
        finally:
            self.running.remove(name)

    async def work(self, name):
        with self.job(name):
            await self.is_open.wait()
            await pause(0.05)


def one_step(vendor, service_options=None, **step_options):
    service = Service("total.Media", barrier=False, timeout=BOUND, **(service_options or {}))

    @service.step(**step_options)
    async def convert(job: Job) -> None:
        await vendor.work(job.name)

    return service, saga_of(convert)


def saga_of(step, **options):
    saga = Saga(step.name, input=Job, timeout=HOUR)
    saga.retriable("work", step(saga.input), **options)
    return saga


@asynccontextmanager
async def worker_of(node, service):
    server = ParticipantServer("media", coordinator=node.address)
    server.add(service)
    async with server:
        await server.announced()
        yield


@pytest.fixture
async def serve(tmp_path):
    """Start a node and two workers of a service."""
    async with AsyncExitStack() as stack:

        async def start(service, **settings):
            node = await stack.enter_async_context(in_process_coordinator(tmp_path, connect_gate_s=20, **settings))
            for _ in range(2):
                await stack.enter_async_context(worker_of(node, service))
            return node

        yield start


async def start_all(node, saga, count):
    return [await node.client.start(saga, Job(f"{saga.name}-{number}")) for number in range(count)]


async def end_types(handles):
    async with asyncio.timeout(BOUND.total_seconds()):
        return {type(await handle.wait()) for handle in handles}


@pytest.mark.parametrize("value", [0, -1, 1.5, True, "4"])
def test_invalid_limit_is_refused(value):
    with pytest.raises(DefinitionError, match="total_concurrency must be an int of at least 1"):
        Service("total.Media", total_concurrency=value)


@pytest.mark.parametrize(
    ("service_options", "step_options", "highest_count"),
    [
        ({}, {"total_concurrency": 3, "concurrency": 2}, 3),
        ({}, {"total_concurrency": 3, "concurrency": 1}, 2),
        ({"total_concurrency": 1}, {"rate": 20}, 1),
        ({"total_concurrency": 3}, {"total_concurrency": 2}, 2),
        ({"total_concurrency": 2}, {"total_concurrency": 3}, 2),
    ],
)
async def test_lowest_limit_applies_and_a_wait_costs_no_attempt(serve, service_options, step_options, highest_count):
    vendor = Vendor()
    vendor.is_open.clear()
    service, saga = one_step(vendor, service_options, **step_options)
    node = await serve(service)

    handles = await start_all(node, saga, 8)
    await eventually(lambda: len(vendor.running) >= highest_count, what="a full limit")
    vendor.is_open.set()

    assert await end_types(handles) == {Committed}
    assert vendor.highest_count == highest_count
    assert {(await handle.get()).intents[0].attempt_count for handle in handles} == {1}


async def test_children_fan_outs_locks_and_try_later_share_a_limit_of_one(serve):
    vendor = Vendor()
    service = Service("total.Media", barrier=False, timeout=BOUND, total_concurrency=1)

    @service.step
    async def convert(name: str) -> None:
        await vendor.work(name)
        if current_step().attempt == 1 and name.endswith("late"):
            raise TryLater("the file is not there yet", timedelta(milliseconds=50))

    @service.saga(timeout=HOUR)
    async def preview(saga: RunningSaga, name: str) -> None:
        await saga.retriable(convert(f"{name} preview"))

    @service.saga(timeout=HOUR)
    async def publish(saga: RunningSaga, name: str) -> None:
        steps = [convert(f"{name} small"), convert(f"{name} late"), preview(name)]
        await asyncio.gather(*map(saga.retriable, steps))

    publish.lock("library", publish.input.name)
    node = await serve(service)
    handles = [await node.client.start(call) for call in (publish("a"), preview("b"), publish("a"), preview("c"))]

    assert await end_types(handles) == {Committed}
    assert len(vendor.jobs) == 10
    assert vendor.highest_count == 1


async def test_held_sagas_use_no_slot(serve):
    vendor = Vendor()
    vendor.is_open.clear()
    service, held_saga = one_step(vendor, {"total_concurrency": 1})

    @service.step
    async def probe(job: Job) -> None:
        await vendor.work(job.name)

    node = await serve(service)
    held = await start_all(node, held_saga, 3)
    await eventually(lambda: vendor.running, what="the first job")
    await cli(node, "hold", "place", "definition", "convert", "--reason", "repair")
    vendor.is_open.set()

    assert await end_types(await start_all(node, saga_of(probe), 3)) == {Committed}
    assert sum(name.startswith("convert") for name in vendor.jobs) == 1

    await cli(node, "hold", "release", "definition", "convert")
    assert await end_types(held) == {Committed}
    assert vendor.highest_count == 1


@pytest.mark.parametrize(("new_limit", "highest_count"), [(3, 3), (None, 6)])
async def test_deployment_changes_the_limit_of_running_sagas(tmp_path, new_limit, highest_count):
    vendor = Vendor()
    vendor.is_open.clear()
    old_service, saga = one_step(vendor, total_concurrency=1)
    new_service, _ = one_step(vendor, total_concurrency=new_limit)

    async with (
        in_process_coordinator(tmp_path, connect_gate_s=20) as node,
        worker_of(node, old_service),
    ):
        handles = await start_all(node, saga, 6)
        await eventually(lambda: vendor.running, what="the first job")
        async with worker_of(node, new_service):
            await eventually(lambda: len(vendor.running) >= highest_count, what="the new limit")
            vendor.is_open.set()
            assert await end_types(handles) == {Committed}

    assert vendor.highest_count == highest_count


async def test_static_participant_can_remove_its_limit(tmp_path):
    """No registration tells the node that other code now runs at the address."""
    vendor = Vendor()
    port = free_port()

    def unregistered(service):
        server = ParticipantServer("media", coordinator=f"127.0.0.1:{free_port()}", port=port)
        server.add(service)
        return server

    limited_service, saga = one_step(vendor, total_concurrency=1)
    unlimited_service, _ = one_step(vendor)
    path = tmp_path / "media.binpb"
    path.write_bytes(files_of(limited_service.descriptors[0].file).SerializeToString())

    async with in_process_coordinator(tmp_path, connect_gate_s=20) as node:
        async with unregistered(limited_service):
            await cli(node, "participant", "add", "media", "--target", f"127.0.0.1:{port}", "--descriptors", str(path))
            assert await end_types(await start_all(node, saga, 3)) == {Committed}
            assert vendor.highest_count == 1

        async with unregistered(unlimited_service):
            vendor.is_open.clear()
            handles = await start_all(node, saga, 3)
            await eventually(lambda: len(vendor.running) == 3, what="three jobs at once")
            vendor.is_open.set()
            assert await end_types(handles) == {Committed}


async def test_code_versions_share_the_limit(tmp_path):
    """Only the new worker can read a request with `quality`, so those calls leave a slot at the old one unused."""
    vendor = Vendor()
    old_service = Service("total.Media", barrier=False, total_concurrency=1)
    new_service = Service("total.Media", barrier=False, total_concurrency=1)

    def old_code():
        @old_service.step
        async def convert(name: str) -> None:
            await vendor.work(name)

        saga = Saga("plain", input=Job)
        saga.retriable("work", convert(saga.input.name))
        return saga

    def new_code():
        @new_service.step
        async def convert(name: str, quality: int = 0) -> None:
            await vendor.work(f"quality {quality}")

        saga = Saga("fine", input=Job)
        saga.retriable("work", convert(saga.input.name, 9))
        return saga

    sagas = (old_code(), new_code())
    async with (
        in_process_coordinator(tmp_path, connect_gate_s=20) as node,
        worker_of(node, old_service),
        worker_of(node, new_service),
    ):
        handles = [handle for saga in sagas for handle in await start_all(node, saga, 4)]
        assert await end_types(handles) == {Committed}

    assert vendor.jobs.count("quality 9") == 4
    assert vendor.highest_count == 1


async def test_thread_that_outlives_its_timeout_keeps_its_slot(serve):
    vendor = Vendor()
    service = Service("total.Media", barrier=False)
    finish = threading.Event()

    @service.step(total_concurrency=1)
    def convert(job: Job) -> None:
        with vendor.job(job.name):
            finish.wait(BOUND.total_seconds())

    node = await serve(service)
    handles = await start_all(node, saga_of(convert, timeout=timedelta(seconds=0.5)), 3)
    await eventually(lambda: vendor.running, what="the first job")
    await pause(1.2)  # longer than its timeout
    finish.set()

    assert await end_types(handles) == {Committed}
    assert vendor.highest_count == 1


@pytest.mark.parametrize("ending", ["abort", "refusal"])
async def test_rollback_of_a_long_step_goes_before_queued_actions(serve, monkeypatch, ending):
    monkeypatch.setattr(long_steps, "KEEP_S", 1.0)
    vendor = Vendor()
    service = Service("total.Media", barrier=False, total_concurrency=1)
    is_corrupt = asyncio.Event()

    @service.step
    async def create(job: Job) -> None: ...

    @service.step
    async def delete(job: Job) -> None:
        await vendor.work("delete")

    @service.step(heartbeat=timedelta(seconds=5))
    async def transcode(job: Job) -> None:
        with vendor.job("transcode"):
            while not is_corrupt.is_set():
                current_step().report()
                await pause(0.05)
        raise Rejected("the file is corrupt")

    @service.step
    async def convert(job: Job) -> None:
        await vendor.work("convert")

    film = Saga("film", input=Job, timeout=HOUR)
    film.step("create", create(film.input)).compensated_by(delete(film.input), by_key=True)
    film.step("transcode", transcode(film.input)).compensated_by(delete(film.input), by_key=True)
    node = await serve(service)

    (first,) = await start_all(node, film, 1)
    await eventually(lambda: vendor.running, what="the long step")
    others = await start_all(node, saga_of(convert), 3)
    await pause(long_steps.KEEP_S)  # A shorter step keeps no slot.
    if ending == "abort":
        await node.client.abort(first.saga_id)
    else:
        is_corrupt.set()

    assert await end_types([first]) == {Compensated}
    assert await end_types(others) == {Committed}
    assert vendor.jobs[-3:] == ["convert"] * 3
    assert vendor.highest_count == 1


@pytest.mark.parametrize(
    "options",
    [
        {"total_concurrency": 2, "heartbeat": timedelta(seconds=3)},
        {"total_concurrency": 2, "timeout": HOUR},
        {"concurrency": 1, "heartbeat": timedelta(seconds=3)},
    ],
    ids=["long", "slow", "per_process"],
)
async def test_try_call_spends_no_budget_behind_the_healthy_calls_of_a_limit(serve, options):
    vendor = Vendor()
    vendor.is_open.clear()
    service = Service("total.Media", barrier=False)
    budget = timedelta(seconds=3)

    @service.step(read_only=True, **options)
    async def transcode(job: Job) -> None:
        with vendor.job(job.name):
            while not vendor.is_open.is_set():
                current_step().report()
                await pause(0.05)

    @service.saga(timeout=HOUR)
    async def preview(saga: RunningSaga, job: Job) -> None:
        await saga.try_call(transcode(job), retry=Retry(total_timeout=budget))

    node = await serve(service)
    handles = await start_all(node, saga_of(transcode), 2)
    await eventually(lambda: len(vendor.running) == 2, what="a full limit")
    queued = await node.client.start(preview(Job("preview")))
    await pause(budget.total_seconds() + 2)
    vendor.is_open.set()

    assert await end_types(handles) == {Committed}
    assert await end_types([queued]) == {Committed}


async def test_cli_console_and_metrics_show_the_limit_and_its_use(serve):
    vendor = Vendor()
    vendor.is_open.clear()
    service, saga = one_step(vendor, total_concurrency=2)
    port = free_port()
    node = await serve(service, prometheus_port=port)
    cause = "room in the total_concurrency of total.Media/Convert (2 of 2 in use)"

    handles = await start_all(node, saga, 5)
    await until_listed(node, cause, "participant", "queues", "--json")
    await eventually(lambda: len(vendor.running) == 2, what="a full limit")
    holder_ids = [handles[int(name.removeprefix("convert-"))].saga_id for name in vendor.running]
    for saga_id in holder_ids:
        await until_listed(node, saga_id, "participant", "queues")
    async with (
        serve_console(Config(coordinator=node.address, port=0)) as url,
        httpx.AsyncClient(trust_env=False, timeout=30) as browser,
    ):
        page = (await browser.get(f"{url.rstrip('/')}/participants")).text
        metrics = (await browser.get(f"http://127.0.0.1:{port}/metrics")).text
    vendor.is_open.set()

    assert cause in page
    assert {handle.saga_id for handle in handles if f'href="/sagas/{handle.saga_id}"' in page} == set(holder_ids)
    for name in ("total_concurrency_limit", "total_concurrency_used", "participant_in_flight"):
        (line,) = (line for line in metrics.splitlines() if line.startswith(f"amends_{name}{{"))
        assert float(line.split()[-1]) == 2
    assert await end_types(handles) == {Committed}
