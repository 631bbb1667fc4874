"""S4: a barrier's reply waits for the synchronous standby, even if it comes from a stored row.

The standby is down. The test cancels each wait for it, which leaves rows that only the primary has.
"""

import asyncio
from contextlib import closing

import grpc
import pytest

from amends import Rejected
from tests.e2e.participants import points_calls
from tests.e2e.participants.go_points import built, points_process
from tests.support.barrier import effects
from tests.support.barrier.stage import Step, make_tables, rig_at, staged
from tests.support.postgres import NOT_TESTED, find_package, replicated_servers
from tests.support.waiting import pause

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

CANCEL = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
REPLAY = (("amends-replay", "1"),)


@pytest.fixture(scope="module")
def primary():
    with replicated_servers(find_package() or pytest.skip(NOT_TESTED)) as (primary, standby):
        standby.kill()
        yield primary


@pytest.fixture
def replicated(primary):
    """Await a call, and fail unless it waited for the standby."""

    async def run(call):
        task, waited = asyncio.ensure_future(call), False
        while not task.done():
            waited |= bool(connection.execute(CANCEL).fetchall())
            await pause()
        assert waited, f"sent without the standby: {task.result()}"
        return task.result()

    with closing(primary.connect("postgres")) as connection:
        yield run


@pytest.fixture
async def database(primary, replicated):
    return primary.url(await replicated(asyncio.to_thread(primary.create_database)))


def reject(_session):
    raise Rejected("no")


@pytest.mark.parametrize("plain", [False, True])
async def test_transaction_and_lookup(database, replicated, plain):
    async with rig_at(effects.with_driver(database), plain=plain) as rig, staged(rig) as stage:
        await replicated(asyncio.to_thread(make_tables, rig.outside))
        done, absent, refused = Step(saga_id="done"), Step(saga_id="absent"), Step(saga_id="refused")
        replay, retriable = Step(saga_id="done", headers=REPLAY), Step(saga_id="done", kind="retriable")
        for call, step in [(stage.do, done), (stage.do, done), (stage.do, replay), (stage.find, retriable)]:
            assert (await replicated(call(step))).effect_id == "1"
        for call in (stage.find, stage.undo, stage.undo):
            assert (await replicated(call(done))).code is grpc.StatusCode.OK
        for call in (stage.find, stage.find, stage.do):
            assert (await replicated(call(absent))).sealed
        stage.handlers.do = reject
        for call in (stage.do, stage.do, stage.find):
            assert (await replicated(call(refused))).sealed


async def test_effect(database, replicated):
    rig = effects.Rig(url=database, threaded=False)
    async with rig_at(effects.with_driver(database), plain=True) as other:
        await replicated(asyncio.to_thread(make_tables, other.outside))
    async with rig.serving() as caller:
        for call in (caller.act, caller.act, caller.look_up, caller.undo, caller.undo, caller.look_up):
            assert (await replicated(call())).code is grpc.StatusCode.OK
        assert (await replicated(caller.act())).sealed


async def test_go(database, replicated, tmp_path):
    program = points_process(built(), database=database, coordinator=effects.NO_COORDINATOR, log=tmp_path / "log")
    await replicated(program.start())
    try:
        await replicated(asyncio.to_thread(points_calls.PointsDatabase(database).open_account, "ann"))
        async with grpc.aio.insecure_channel(program.address) as channel:

            def step(saga_id, **others):
                return points_calls.Step(channel, points_calls.Metadata(saga_id=saga_id, **others))

            done, absent, refused = step("done"), step("absent"), step("refused")
            replay, retriable = step("done", terms=REPLAY), step("done", kind="retriable")
            for call in (done.spend, done.spend, replay.spend, done.find, retriable.find, *[done.give_back] * 2):
                assert not isinstance(await replicated(call()), points_calls.Refused)
            for call in (absent.find, absent.find, absent.spend, *[lambda: refused.spend(1000)] * 2, refused.find):
                assert (await replicated(call())).sealed
    finally:
        await program.kill()
