"""Load makes sagas slower, never wrong: queues for threads, declared limits, slow steps and steps that run sagas."""

import asyncio
import threading
import time
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from itertools import count

import pytest

import amends
from amends import Committed, Compensated, ParticipantServer, Rejected, Saga, Service, SyncSagaClient, current_step
from amends.errors import DefinitionError, UnsupportedRuntimeError
from amends.v1 import saga_pb2
from tests.support.scenarios.coordinator import in_process_coordinator, ledger_file
from tests.support.waiting import eventually, pause

pytestmark = pytest.mark.slow

BOUND_S = 60
NUMBERS = count()


@dataclass
class Job:
    number: int


def new_service(timeout_s=30, **options):
    """The long timeout keeps a loaded machine from causing retries."""
    return Service(f"busy.Desk{next(NUMBERS)}", barrier=False, timeout=timedelta(seconds=timeout_s), **options)


def saga_of(*steps, pivot):
    saga = Saga(pivot.name, input=Job)
    for step in steps:
        saga.step(step.name, step(saga.input))
    saga.pivot(pivot.name, pivot(saga.input))
    return saga


def work(seconds):
    threading.Event().wait(seconds)


async def burst(client, saga, size):
    """Run sagas at once, and count the types of their outcomes."""
    return Counter(map(type, await asyncio.gather(*(client.run(saga, Job(number)) for number in range(size)))))


@pytest.fixture(params=["server", "embedded"])
def serving(request, tmp_path):
    @asynccontextmanager
    async def with_server(service, threads):
        async with in_process_coordinator(tmp_path) as node:
            server = ParticipantServer("desk", coordinator=node.address, threads=threads)
            server.add(service)
            async with server:
                await server.announced()
                yield node.client

    def embedded(service, threads):
        return amends.embedded(ledger_file(tmp_path / "ledger.db"), services=[service], threads=threads)

    return with_server if request.param == "server" else embedded


async def test_wait_for_a_thread_uses_no_timeout(serving):
    """S12: the queue is longer than the timeout."""
    service = new_service(timeout_s=5)
    attempts = []

    @service.step
    def pay(job: Job) -> None:
        attempts.append(current_step().attempt)
        work(0.5)

    async with serving(service, 2) as client:
        assert await burst(client, saga_of(pivot=pay), 24) == {Committed: 24}
    assert attempts == [1] * 24


async def test_full_threads_do_not_limit_async_steps(serving):
    service = new_service()
    done = threading.Event()
    together = asyncio.Barrier(10)

    @service.step
    def block(job: Job) -> None:
        assert done.wait(BOUND_S)

    @service.step
    async def meet(job: Job) -> None:
        await together.wait()

    async with serving(service, 1) as client:
        blocked = [await client.start(saga_of(pivot=block), Job(number)) for number in range(3)]
        assert await burst(client, saga_of(pivot=meet), 10) == {Committed: 10}
        done.set()
        assert [type(await each.wait()) for each in blocked] == [Committed] * 3


async def test_step_that_hangs_does_not_stop_another_saga_function(serving, caplog):
    """The orders also outnumber the slots for their function's runs."""
    service = new_service(timeout_s=10 * BOUND_S)
    recovered = threading.Event()
    charges = []

    @service.step
    def charge(job: Job) -> None:
        charges.append(job.number)
        recovered.wait()

    @service.step
    def greet(job: Job) -> None: ...

    @service.saga(timeout=timedelta(hours=1), concurrency=18)
    def order(saga: amends.SyncRunningSaga, job: Job) -> None:
        saga.pivot(charge(job))

    @service.saga(timeout=timedelta(hours=1))
    def sign_up(saga: amends.SyncRunningSaga, job: Job) -> None:
        saga.pivot(greet(job))

    async with serving(service, 16) as client, asyncio.timeout(BOUND_S):
        try:
            orders = [await client.start(order(Job(number))) for number in range(20)]
            await eventually(lambda: len(charges) >= 12, what="the charges hang")
            ends = await asyncio.gather(*(client.run(sign_up(Job(number))) for number in range(10)))

            assert Counter(map(type, ends)) == {Committed: 10}
            assert len(charges) == 12
            await eventually(lambda: "leaves the rest of threads=16" in caplog.text, what="the participant warns")
        finally:
            recovered.set()

        assert [type(await each.wait()) for each in orders] == [Committed] * 20
    assert sorted(charges) == list(range(20))


async def test_step_whose_concurrency_needs_every_thread_gets_them(serving):
    service = new_service()
    together = threading.Barrier(8, timeout=BOUND_S)

    @service.step(concurrency=8)
    def meet(job: Job) -> None:
        together.wait()

    @service.step
    def greet(job: Job) -> None: ...

    async with serving(service, 8) as client:
        assert await burst(client, saga_of(pivot=meet), 8) == {Committed: 8}


async def test_only_def_step_gets_every_thread(serving):
    service = new_service()
    together = threading.Barrier(4, timeout=BOUND_S)

    @service.step
    def meet(job: Job) -> None:
        together.wait()

    @service.saga(timeout=timedelta(seconds=BOUND_S))
    def meeting(saga: amends.SyncRunningSaga, job: Job) -> None:
        saga.pivot(meet(job))

    async with serving(service, 4) as client:
        assert await burst(client, meeting, 4) == {Committed: 4}


@pytest.mark.parametrize(("concurrency", "expected"), [(None, 3), (2, 2)])
async def test_step_that_hangs_does_not_fill_the_capacity(tmp_path, concurrency, expected):
    service = new_service(timeout_s=10 * BOUND_S)
    recovered = asyncio.Event()
    charges = []

    @service.step(concurrency=concurrency)
    async def charge(job: Job) -> None:
        charges.append(job.number)
        await recovered.wait()

    @service.step
    async def greet(job: Job) -> None: ...

    async with in_process_coordinator(tmp_path) as node:
        server = ParticipantServer("desk", coordinator=node.address, capacity=4)
        server.add(service)
        async with server, asyncio.timeout(BOUND_S):
            await server.announced()
            orders = [await node.client.start(saga_of(pivot=charge), Job(number)) for number in range(8)]
            await eventually(lambda: len(charges) >= expected, what="the charges hang")

            assert await burst(node.client, saga_of(pivot=greet), 4) == {Committed: 4}
            assert len(charges) == expected

            recovered.set()
            assert [type(await each.wait()) for each in orders] == [Committed] * 8


@pytest.mark.sampled(1)
@pytest.mark.parametrize("declines", [False, True])
async def test_retry_takes_the_result_of_a_slow_run(serving, declines, caplog):
    """S2: the run outlasts two attempts."""
    service = new_service(timeout_s=2)
    runs = []

    @service.step
    def pay(job: Job) -> None:
        runs.append(job)
        work(5)
        if declines:
            raise Rejected("no funds", reason="DECLINED")

    async with serving(service, 2) as client:
        end = await client.run(saga_of(pivot=pay), Job(1), wait_timeout=timedelta(seconds=BOUND_S))
    assert len(runs) == 1
    assert not end.unproven
    assert end.reason == "DECLINED" if declines else isinstance(end, Committed)
    assert caplog.text.count("set timeout=") == caplog.text.count("s left when the handler started") == 1
    assert "was refused" not in caplog.text


@pytest.mark.parametrize("style", ["declared", "client-driven"])
@pytest.mark.invariant("L2")
async def test_steps_that_wait_for_sagas_free_their_threads(serving, style):
    service = new_service()
    runs = Counter()

    @service.step
    def ship(job: Job) -> None:
        runs[job.number] += 1

    @service.step
    def order(job: Job) -> None:
        if style == "declared":
            blocking.run(shipment, job)
        else:
            with blocking.open() as saga:
                saga.call("ship", ship(job), read_only=True)

    shipment = saga_of(pivot=ship)
    async with serving(service, 2) as client:
        with SyncSagaClient(client.target) as blocking:
            assert await burst(client, saga_of(pivot=order), 8) == {Committed: 8}
    assert runs == Counter(range(8))


@pytest.mark.parametrize("option", ["concurrency", "total_concurrency"])
async def test_wait_for_a_saga_under_the_same_concurrency_is_refused(serving, option):
    service = new_service(**{option: 2})

    @service.step
    async def ship(job: Job) -> None: ...

    @service.step
    async def order(job: Job) -> None:
        with pytest.raises(UnsupportedRuntimeError, match=f"the {option}= of {service.name}"):
            await client.run(saga_of(pivot=ship), job)

    async with serving(service, 2) as client:
        assert await burst(client, saga_of(pivot=order), 1) == {Committed: 1}
        assert len([each async for each in client.list()]) == 1


async def test_compensations_go_first_within_a_steps_concurrency(serving):
    """The queue of actions stands still until the first saga has begun its rollback."""
    service = new_service()
    calls = []
    only_one = threading.Lock()
    queued = threading.Event()
    rolling_back = threading.Event()

    def use(name, job):
        calls.append(name if only_one.acquire(blocking=False) else "overlap")
        assert job.number == 0 or rolling_back.wait(BOUND_S)
        work(0.05)
        only_one.release()

    @service.step(concurrency=1)
    def hold(job: Job) -> None:
        use("hold", job)

    @hold.compensate
    def release(job: Job, _: None) -> None:
        use("release", job)

    @service.step
    def pay(job: Job) -> None:
        if job.number == 0 and queued.wait(BOUND_S):
            raise Rejected("no funds")

    async with serving(service, 4) as client:
        first = await client.start(saga := saga_of(hold, pivot=pay), Job(0))
        await eventually(lambda: calls, what="the first action")
        others = [await client.start(saga, Job(number)) for number in range(1, 15)]
        await eventually(lambda: len(calls) == 2, what="the second action")
        queued.set()
        while (await first.get()).state != saga_pb2.Saga.STATE_COMPENSATING:
            await pause()
        rolling_back.set()

        assert [type(await each.wait()) for each in (first, *others)] == [Compensated, *[Committed] * 14]

    assert Counter(calls) == {"hold": 15, "release": 1}
    assert calls[-1] == "hold"


async def test_rate_spaces_the_calls_of_a_service(serving):
    service = new_service(rate=20)
    attempts = []

    @service.step
    async def pay(job: Job) -> None:
        attempts.append(current_step().attempt)

    async with serving(service, 1) as client:
        began_s = time.monotonic()
        assert await burst(client, saga_of(pivot=pay), 21) == {Committed: 21}
        assert time.monotonic() - began_s >= 1
    assert attempts == [1] * 21


async def test_abort_withdraws_a_call_that_waits_for_its_turn(serving):
    service = new_service()
    calls = []

    @service.step(rate=1 / 3600)
    async def hold(job: Job) -> None:
        calls.append(job)

    @hold.compensate
    async def release(job: Job, _: None) -> None:
        calls.append("release")

    @service.step
    async def pay(job: Job) -> None: ...

    async with serving(service, 1) as client:
        await client.run(saga := saga_of(hold, pivot=pay), Job(1))
        waiting = await client.start(saga, Job(2))
        await waiting.abort()
        end = await waiting.wait()
    assert type(end) is Compensated
    assert not end.unproven
    assert calls == [Job(1)]


async def test_stop_leaves_queued_calls_unsent(tmp_path):
    """After an unknown attempt, the pivot's decline would need an operator. The queue outlasts half the grace."""
    service = new_service()
    runs = []
    started = threading.Event()

    @service.step
    def pay(job: Job) -> None:
        runs.append(job.number)
        assert started.wait(BOUND_S)
        work(0.2 if is_slow else 0)
        raise Rejected("no funds")

    saga = saga_of(pivot=pay)
    url = ledger_file(tmp_path / "ledger.db")
    is_slow = True

    async with amends.embedded(url, services=[service], threads=1) as client:
        handles = await asyncio.gather(*(client.start(saga, Job(number)) for number in range(40)))
        started.set()
    assert len(runs) < 40

    is_slow = False
    async with amends.embedded(url, services=[service]) as client:
        assert {type(await client.handle(saga, each.saga_id).wait()) for each in handles} == {Compensated}
    assert sorted(runs) == list(range(40))


async def test_repeated_traceback_is_logged_once(serving, caplog):
    service = new_service()

    @service.step
    def pay(job: Job) -> None:
        if (attempt := current_step().attempt) < 3:
            raise KeyError(f"price {attempt}")
        if attempt == 3:
            raise KeyError("another place")

    async with serving(service, 1) as client:
        await client.start(saga_of(pivot=pay), Job(1))
        await eventually(lambda: "another place" in caplog.text, what="the third attempt")
    assert [bool(each.exc_info) for each in caplog.records if "raised KeyError" in each.message] == [True, False, True]
    assert "price 2" in caplog.text


@pytest.mark.parametrize(
    ("option", "value"),
    [*(("concurrency", each) for each in (0, -1, 1.5, True, "4")), *(("rate", each) for each in (0, "5/s", 1e999))],
)
def test_invalid_limit_is_refused(option, value):
    def pay(job: Job) -> None: ...

    with pytest.raises(DefinitionError, match=f"{option} must be"):
        new_service(**{option: value})
    with pytest.raises(DefinitionError, match=f"Pay: {option} must be"):
        new_service().step(**{option: value})(pay)
