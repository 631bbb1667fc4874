"""A rehearsal runs a long step as production would, whether it waits in virtual or in real time."""

import asyncio
import queue
import sys
import threading
import time
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta

import pytest

from amends import Committed, Compensated, Retry, Saga, Service, StepStopped, current_step
from amends.testing import Answer, NoFault, Outcome, Rehearsal, Written, monotonic
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]

HEARTBEAT = timedelta(seconds=5)
BOUND_S = 20
LOST = Answer(outcome=Outcome.UNKNOWN, status_code="UNAVAILABLE")


@dataclass
class Order:
    name: str = "db"


@asynccontextmanager
async def started(function, *, fault=None, settings=None, retry=None, **declared):
    """Start a saga whose only step is `function`."""
    service = Service("heartbeat_clocks.Hosting", barrier=False)
    step = service.step(function, compensation=False, **{"heartbeat": HEARTBEAT} | declared)
    saga = Saga("restore", input=Order, timeout=timedelta(hours=2))
    saga.step("restore", step(saga.input.name), retry=retry)
    async with Rehearsal({"hosting": [service]}, fault=fault, settings=settings) as rehearsal:
        yield rehearsal, await rehearsal.client.start(saga, Order())


async def assert_commits_at_once(rehearsal, handle):
    assert isinstance(await handle.wait(), Committed), rehearsal.timeline()
    assert [intent.attempt_count for intent in (await handle.get()).intents] == [1], rehearsal.timeline()


def chunks(count):
    async def restore(name: str) -> None:
        step = current_step()
        for number in range(step.last_checkpoint(int) or 0, count):
            await asyncio.sleep(2)
            step.report(f"chunk {number}", checkpoint=number + 1)

    return restore


class RecordsWrites(NoFault):
    def __init__(self):
        self.writes = []

    async def write(self, site, commit):
        self.writes.append(str(site))
        return await commit()


@on_virtual_time
async def test_reports_reach_neither_the_timeline_nor_a_fault():
    fault = RecordsWrites()

    async with started(chunks(10), fault=fault) as (rehearsal, handle):
        await handle.wait()

    assert fault.writes == ["RUNNING, restore/action PENDING #1", "COMMITTED, restore/action SUCCEEDED #1"]
    assert [str(entry.what.site) for entry in rehearsal.journal if isinstance(entry.what, Written)] == fault.writes


@on_virtual_time
async def test_write_that_lets_an_attempt_stop_does_not_begin_it_again():
    fault = RecordsWrites()

    async with started(chunks(3), fault=fault) as (rehearsal, handle):
        await asyncio.sleep(3)
        await rehearsal.restart("hosting")
        await handle.wait()

    assert fault.writes.count("RUNNING, restore/action PENDING #1") == 1


@pytest.mark.slow
@on_virtual_time
async def test_step_of_twenty_minutes_takes_no_real_time_to_reach_its_timeouts():
    """A handler that sleeps this often would otherwise count as polling the real clock, at 10 s for each timeout."""
    began_s = time.monotonic()

    async with started(chunks(600), timeout=timedelta(seconds=30)) as (_, handle):
        result = await handle.wait()

    assert isinstance(result, Committed)
    assert monotonic() > 1_200
    assert time.monotonic() - began_s < 60


@on_virtual_time
async def test_report_while_does_not_count_as_polling_the_real_clock():
    """Each of the attempts would otherwise take ten real seconds to reach its timeout."""

    async def restore(name: str) -> None:
        await current_step().report_while(asyncio.sleep(60))

    began_s = time.monotonic()
    retry = Retry(maximum_attempts=6, total_timeout=timedelta(hours=1))
    async with started(restore, timeout=timedelta(seconds=10), retry=retry) as (_, handle):
        await handle.wait()

    assert monotonic() > 60
    assert time.monotonic() - began_s < 50


@pytest.mark.slow
@pytest.mark.parametrize("wait", [time.sleep, threading.Event().wait], ids=["sleep", "event"])
@on_virtual_time
async def test_thread_is_not_silent_while_another_sleep_moves_the_clock(wait):
    loop = asyncio.get_running_loop()
    began = asyncio.Event()

    def restore(name: str) -> None:
        loop.call_soon_threadsafe(began.set)
        wait(1)

    async with started(restore, heartbeat=timedelta(milliseconds=100)) as (rehearsal, handle):
        await began.wait()
        await asyncio.sleep(0.3)
        await assert_commits_at_once(rehearsal, handle)


@on_virtual_time
async def test_step_is_not_silent_while_a_service_thread_works_for_it():
    jobs = queue.SimpleQueue()
    closed = threading.Event()
    loop = asyncio.get_running_loop()

    def serve():
        while not closed.is_set():
            time.sleep(0.05)
            if not jobs.empty():
                loop.call_soon_threadsafe(jobs.get().set)

    async def restore(name: str) -> None:
        for _ in range(3):
            done = asyncio.Event()
            jobs.put(done)
            await done.wait()
            current_step().report()

    service = threading.Thread(target=serve, daemon=True)
    service.start()
    try:
        async with started(restore) as (rehearsal, handle):
            await assert_commits_at_once(rehearsal, handle)
    finally:
        closed.set()
        service.join()


@on_virtual_time
async def test_thread_that_hangs_is_retried_after_one_heartbeat():
    retried = threading.Event()

    def restore(name: str) -> None:
        if current_step().attempt == 1:
            retried.wait()
        retried.set()

    async with started(restore) as (rehearsal, handle):
        result = await handle.wait()

    assert isinstance(result, Committed)
    assert 5 <= monotonic() < 6, rehearsal.timeline()


@pytest.mark.slow
@pytest.mark.parametrize("heartbeat", [HEARTBEAT, None], ids=["heartbeat", "bare report"])
@on_virtual_time
async def test_abort_stops_a_thread_at_its_next_report(heartbeat):
    stopped = threading.Event()

    def restore(name: str) -> None:
        try:
            for _ in range(BOUND_S * 4):
                time.sleep(0.25)
                current_step().report()
        except StepStopped:
            stopped.set()
            raise

    async with started(restore, heartbeat=heartbeat, settings={"abort_grace_s": 0.05}) as (_, handle):
        await asyncio.sleep(0.11)
        await handle.abort("the customer cancelled")
        await asyncio.sleep(0.1)  # The clock reaches the end of the grace period only on its way to a sleep.
        result = await handle.wait()
        has_stopped = await asyncio.to_thread(stopped.wait, BOUND_S)

    assert has_stopped
    assert isinstance(result, Compensated)


@on_virtual_time
async def test_bare_report_stops_a_task_that_has_ignored_its_timeout():
    stopped_s = []

    async def restore(name: str) -> None:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            with pytest.raises(StepStopped):
                current_step().report()
            stopped_s.append(monotonic())

    options = {"heartbeat": None, "timeout": timedelta(seconds=3), "retry": Retry(maximum_attempts=1)}
    async with started(restore, **options) as (_, handle):
        await handle.wait()

    assert stopped_s == [pytest.approx(3, abs=0.01)]


def subprocess_of(duration_s, statuses):
    async def restore(name: str) -> None:
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", f"import time; time.sleep({duration_s})")
        try:
            await current_step().report_while(process.wait())
        finally:
            if process.returncode is None:
                process.kill()
            statuses.append(await process.wait())

    return restore


@pytest.mark.slow
@on_virtual_time
async def test_subprocess_may_outlast_the_heartbeat():
    statuses = []

    async with started(subprocess_of(1.5, statuses), heartbeat=timedelta(milliseconds=200)) as (rehearsal, handle):
        await assert_commits_at_once(rehearsal, handle)

    assert statuses == [0]


@pytest.mark.slow
@on_virtual_time
async def test_abort_kills_a_subprocess():
    statuses = []

    async with started(subprocess_of(BOUND_S, statuses)) as (_, handle):
        await asyncio.sleep(0.2)
        await handle.abort("the customer cancelled")
        result = await handle.wait()

    assert statuses != [0]
    assert len(statuses) == 1
    assert not result.unproven


async def in_task_group(pieces):
    async with asyncio.TaskGroup() as tasks:
        for piece in pieces:
            tasks.create_task(piece)


@pytest.mark.parametrize(
    ("run_together", "is_proven"),
    [
        (in_task_group, True),
        (lambda pieces: asyncio.gather(*pieces, return_exceptions=True), True),
        (lambda pieces: asyncio.gather(*pieces), False),
    ],
    ids=["task group", "gather that waits for all", "gather"],
)
@on_virtual_time
async def test_tasks_of_a_stopped_step_end_before_the_rollback(run_together, is_proven):
    """`asyncio.gather` leaves its other tasks running, so its handler cannot confirm the stop (S4)."""
    log = []

    async def copy(piece_s):
        while True:
            await asyncio.sleep(piece_s)
            log.append("copied")
            current_step().report()

    async def restore(name: str) -> None:
        await run_together([copy(1), copy(3)])

    async with started(restore) as (_, handle):
        await asyncio.sleep(0.5)
        await handle.abort("the customer cancelled")
        result = await handle.wait()
        log.append("rolled back")
        await asyncio.sleep(BOUND_S)

    assert log[-1] == "rolled back"
    assert result.unproven != is_proven


class Delays(NoFault):
    async def call(self, site, send):
        await asyncio.sleep(60)
        return await send()


class Duplicates(NoFault):
    async def call(self, site, send):
        _, second = await asyncio.gather(send(), send())
        return second


@pytest.mark.parametrize("fault", [Delays, Duplicates])
@on_virtual_time
async def test_delayed_or_duplicated_request_is_not_silent(fault):
    async with started(chunks(10), fault=fault()) as (rehearsal, handle):
        await assert_commits_at_once(rehearsal, handle)


@on_virtual_time
async def test_retry_is_not_silent_while_it_waits_for_a_late_request():
    class DeliversLate(NoFault):
        async def call(self, site, send):
            if site.attempt > 1:
                return await send()
            self.late = asyncio.create_task(send())
            return LOST

    async with started(chunks(10), fault=DeliversLate()) as (rehearsal, handle):
        result = await handle.wait()

    assert isinstance(result, Committed)
    assert "AMENDS_SILENT" not in rehearsal.timeline()
