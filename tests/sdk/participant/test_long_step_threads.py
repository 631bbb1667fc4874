"""A long step confirms its stop only once the threads that it awaits have ended. These run on the real clock."""

import asyncio
import threading
from datetime import timedelta

import pytest

import amends
from amends import Compensated, RunningSaga, Service, current_step

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

BOUND_S = 30


async def in_report_while(work):
    await current_step().report_while(asyncio.to_thread(work))


async def in_executor(work):
    await current_step().report_while(asyncio.get_running_loop().run_in_executor(None, work))


@pytest.mark.parametrize("run", [in_report_while, in_executor])
@pytest.mark.parametrize(
    ("heartbeat_s", "ends_in_time"), [(BOUND_S, True), (1, False)], ids=["thread ends", "thread outlasts the heartbeat"]
)
async def test_rollback_is_proven_only_after_the_thread_has_ended(tmp_path, run, heartbeat_s, ends_in_time):
    hosting = Service("long_step_threads.Hosting", barrier=False)
    began = threading.Event()
    may_end = threading.Event()

    def work():
        began.set()
        may_end.wait(2 * BOUND_S)

    @hosting.step(heartbeat=timedelta(seconds=heartbeat_s), compensation=False)
    async def restore(name: str) -> None:
        await run(work)

    @hosting.saga(timeout=timedelta(hours=1))
    async def provision(saga: RunningSaga, name: str) -> None:
        await saga.call(restore(name))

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
