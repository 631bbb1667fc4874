"""A long step that has done a part of its work meets a lookup, a savepoint, a limit or a restart (S3, S4, S5, S12)."""

import asyncio
import os
import signal

import pytest

from amends import Committed, Compensated
from amends._steps.limits.limiter import KEEP_S
from amends_coordinator.engine.execution.long_calls import SHUTDOWN_LAG_S
from tests.support.restores import half_done
from tests.support.restores.half_done import NAME_TAKEN, SLOT_COUNT, TROUBLED_CHUNK, Review
from tests.support.restores.instance import BOUND_S, CHUNK_S
from tests.support.waiting import eventually, pause

pytestmark = [pytest.mark.slow, pytest.mark.crash, pytest.mark.timeout(240)]

RESTART_COUNT = 3
"""The step's budget has two attempts."""


@pytest.fixture
async def fleet(empty_fleet):
    """A node and a worker."""
    await empty_fleet.connect(await empty_fleet.add_node())
    await empty_fleet.add_worker(OWN_PROCESS_GROUP="1")
    return empty_fleet


async def test_step_is_parked_if_its_lookup_may_accept_a_part(fleet):
    fleet.expects_handler_errors = True
    fleet.instance.cause("bug")

    await fleet.start_order(half_done.migrate_with_lookup)
    async with asyncio.timeout(BOUND_S):
        while not (letters := (await fleet.handle.get()).dead_letters):
            await pause(0.1)

    assert "whole=True" in letters[0].last_error
    assert fleet.instance.stored_chunks() == list(range(TROUBLED_CHUNK))


async def test_refusal_overrules_a_lookup_that_accepts_the_part(fleet):
    fleet.instance.cause("refusal")

    await fleet.start_order(half_done.migrate_with_lookup)
    result = await fleet.audited_result()

    assert isinstance(result, Compensated)
    assert not result.unproven
    assert result.failure.message == "the backup is corrupt"
    assert fleet.instance.stored_chunks() is None


async def test_savepoint_stops_the_step_before_its_instance_is_deleted(fleet):
    await fleet.start_order(half_done.provision_in_savepoint)

    fleet.instance.cause(NAME_TAKEN)
    await fleet.handle.signal("review", Review())
    result = await fleet.result()
    *_, stop, deletion = fleet.instance.events()

    assert isinstance(result, Committed)
    assert not result.unproven
    assert stop.kind == "end"
    assert deletion.kind == "delete"
    assert fleet.instance.stored_chunks() is None


async def test_cancelled_step_leaves_its_slot_to_its_compensation_and_the_limit_holds(fleet):
    """Each of the other customers' steps would keep that slot for two minutes."""
    await fleet.start_order(half_done.migrate)
    others = [await fleet.start_other_order(f"other-{number}") for number in range(SLOT_COUNT + 1)]
    await eventually(
        lambda: len(fleet.instance.events("chunk")) * CHUNK_S > KEEP_S, what="the step is long", bound_s=BOUND_S
    )

    await fleet.handle.abort("the customer cancelled")
    result = await fleet.audited_result()
    deletion = await fleet.instance.first("delete")
    begin_times_s = [begin.time_s for other in others for begin in other.events("begin")]

    assert isinstance(result, Compensated)
    assert not result.unproven
    assert sum(time_s < deletion.time_s for time_s in begin_times_s) == SLOT_COUNT - 1


async def terminate_with_its_subprocess(host):
    """Send SIGTERM to the host's whole process group, as systemd does by default."""
    assert os.getpgid(host.pid) == host.pid
    os.killpg(host.pid, signal.SIGTERM)
    await host.ended()


async def restart_during_each_attempt(fleet, host, *, work_s=0):
    """Start an order, restart its host several times, and let the last attempt finish."""
    begin = await fleet.start_order(half_done.migrate_dump, until="begin")

    for restart_number in range(1, RESTART_COUNT + 1):
        await pause(work_s)
        await terminate_with_its_subprocess(host)
        if restart_number == RESTART_COUNT:
            fleet.instance.hurry()
        await host.start()
        if restart_number < RESTART_COUNT:
            begin = await fleet.instance.first("begin", after=begin)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("trouble", ["refusal", "bug"])
async def test_step_outlasts_restarts_of_its_worker_that_kill_its_subprocess(fleet, trouble):
    fleet.expects_handler_errors = True
    fleet.instance.cause(trouble)

    await restart_during_each_attempt(fleet, fleet.hosts[0])
    result = await fleet.result()

    assert isinstance(result, Committed)
    assert len(fleet.instance.events("end")) == RESTART_COUNT


async def test_step_outlasts_restarts_of_its_web_application_that_kill_its_subprocess(empty_fleet):
    """The step fails before uvicorn has told the embedded node of the signal."""
    fleet = empty_fleet
    fleet.expects_handler_errors = True
    fleet.instance.cause("bug")
    host = await fleet.add_embedded_node(role="uvicorn", OWN_PROCESS_GROUP="1")
    await fleet.connect()

    await restart_during_each_attempt(fleet, host, work_s=SHUTDOWN_LAG_S)
    result = await fleet.result()

    assert isinstance(result, Committed)
    assert len(fleet.instance.events("end")) == RESTART_COUNT
