"""A long step confirms its stop only once the threads that it awaits have ended. These run on the real clock."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from datetime import timedelta
from functools import partial
from itertools import repeat

import pytest

import amends
from amends import Compensated, RunningSaga, Service, current_step

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

BOUND_S = 30


async def in_report_while(work):
    await current_step().report_while(asyncio.to_thread(work))


async def in_executor(work):
    await current_step().report_while(asyncio.get_running_loop().run_in_executor(None, work))


def provisioning(restore, heartbeat_s):
    """Return a service with one long step, and a saga that calls it."""
    hosting = Service("long_step_threads.Hosting", barrier=False)
    step = hosting.step(heartbeat=timedelta(seconds=heartbeat_s), compensation=False)(restore)

    @hosting.saga(timeout=timedelta(hours=1))
    async def provision(saga: RunningSaga, name: str) -> None:
        await saga.call(step(name))

    return hosting, provision


@pytest.mark.parametrize("run", [in_report_while, in_executor])
@pytest.mark.parametrize(
    ("heartbeat_s", "ends_in_time"), [(BOUND_S, True), (1, False)], ids=["thread ends", "thread outlasts the heartbeat"]
)
async def test_rollback_is_proven_only_after_the_thread_has_ended(tmp_path, run, heartbeat_s, ends_in_time):
    began = threading.Event()
    may_end = threading.Event()

    def work():
        began.set()
        may_end.wait(2 * BOUND_S)

    async def restore(name: str) -> None:
        await run(work)

    hosting, provision = provisioning(restore, heartbeat_s)
    async with amends.embedded(f"sqlite:///{tmp_path}/sagas.db", services=[hosting], name="hosting") as client:
        handle = await client.start(provision("db"))
        assert await asyncio.to_thread(began.wait, BOUND_S)
        await handle.abort("the customer cancelled")
        ending = asyncio.ensure_future(handle.wait())
        await asyncio.wait([ending], timeout=1.5 if ends_in_time else BOUND_S)
        has_waited = not ending.done()
        may_end.set()
        result = await ending

    assert isinstance(result, Compensated)
    assert has_waited == ends_in_time
    assert result.unproven != ends_in_time


@pytest.mark.parametrize("has_slow_thread", [False, True], ids=["one thread", "another thread is in its piece"])
async def test_stop_of_one_thread_proves_nothing_about_another(tmp_path, has_slow_thread):
    began = threading.Event()
    may_end = threading.Event()

    def quick_pieces():
        while not may_end.wait(0.01):
            current_step().report()

    def slow_piece():
        current_step().report()
        began.set()
        may_end.wait(2 * BOUND_S if has_slow_thread else 0)

    def both_in_turn():
        slow_piece()
        quick_pieces()

    async def restore(name: str) -> None:
        works = [quick_pieces, slow_piece] if has_slow_thread else [both_in_turn]
        await asyncio.gather(*map(asyncio.to_thread, works))

    hosting, provision = provisioning(restore, heartbeat_s=2)
    async with amends.embedded(f"sqlite:///{tmp_path}/sagas.db", services=[hosting], name="hosting") as client:
        handle = await client.start(provision("db"))
        assert await asyncio.to_thread(began.wait, BOUND_S)
        await handle.abort("the customer cancelled")
        result = await handle.wait()
        may_end.set()

    assert isinstance(result, Compensated)
    assert result.unproven == has_slow_thread


def in_a_task_group(lane):
    async def run_lane(number):
        for piece in lane(number):
            await asyncio.to_thread(piece)
            current_step().report()

    async def restore(name: str) -> None:
        async with asyncio.TaskGroup() as tasks:
            for number in range(2):
                tasks.create_task(run_lane(number))

    return restore


def in_a_pool_that_is_not_joined(lane):
    def run_lane(number):
        for piece in lane(number):
            piece()
            current_step().report()

    def restore(name: str) -> None:
        pool = ThreadPoolExecutor()
        lanes = [pool.submit(copy_context().run, run_lane, number) for number in range(2)]
        pool.shutdown(wait=False)
        lanes[0].result()

    return restore


@pytest.mark.parametrize("parallel", [in_a_task_group, in_a_pool_that_is_not_joined])
async def test_stop_of_parallel_work_waits_for_the_last_piece_of_each_thread(tmp_path, parallel):
    began = threading.Event()
    is_aborted = threading.Event()
    has_rolled_back = threading.Event()
    written = []

    def slow_piece():
        began.set()
        is_aborted.wait(BOUND_S)
        has_rolled_back.wait(1.5)  # A rollback that does not wait for this piece ends long before.
        written.append("last piece")

    def lane(number):
        if number == 0:
            yield from repeat(partial(has_rolled_back.wait, 0.01))
        yield partial(has_rolled_back.wait, 0.01)
        yield slow_piece

    hosting, provision = provisioning(parallel(lane), heartbeat_s=2)
    async with amends.embedded(f"sqlite:///{tmp_path}/sagas.db", services=[hosting], name="hosting") as client:
        handle = await client.start(provision("db"))
        assert await asyncio.to_thread(began.wait, BOUND_S)
        await handle.abort("the customer cancelled")
        is_aborted.set()
        result = await handle.wait()
        assert written == ["last piece"]
        has_rolled_back.set()

    assert isinstance(result, Compensated)
    assert not result.unproven
