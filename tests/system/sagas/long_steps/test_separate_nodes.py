"""A long `def` step in a worker, while its customer cancels, it hangs, or the workers and nodes are disturbed.

Each test ends with the audit, which reads the step's files and fails if two attempts overlapped (S2, S3, S4, S5).
"""

import asyncio

import pytest

from amends import Compensated
from tests.support.restores.application import SAGAS, declared_provision, provision
from tests.support.restores.fleet import frozen
from tests.support.restores.instance import CHUNK_S, HEARTBEAT_S

pytestmark = [pytest.mark.slow, pytest.mark.crash, pytest.mark.timeout(240)]

each_kind = pytest.mark.parametrize("saga", SAGAS.values(), ids=SAGAS)


@pytest.fixture
async def fleet(empty_fleet):
    """Two nodes and a worker."""
    await asyncio.gather(empty_fleet.add_node(), empty_fleet.add_node())
    await empty_fleet.add_worker()
    await empty_fleet.connect(empty_fleet.nodes[0])
    return empty_fleet


@pytest.mark.sampled(1)
@each_kind
async def test_cancel_at_the_other_node_stops_the_step_before_its_instance_is_deleted(fleet, saga):
    await fleet.start_order(saga)
    await fleet.leave_owner()
    await fleet.stored_report(0)

    await fleet.handle.abort("the customer cancelled")
    result = await fleet.audited_result()
    (attempt,) = (await fleet.restore_intent()).attempts

    assert isinstance(result, Compensated)
    assert not result.unproven
    assert attempt.error_reason == "AMENDS_STOPPED"
    assert fleet.instance.stored_chunks() is None


@pytest.mark.exhaustive
@each_kind
async def test_each_node_shows_a_growing_percent_that_is_never_ahead_of_the_files(fleet, saga):
    await fleet.start_order(saga)

    shown_count = 0
    for node in fleet.nodes:
        await fleet.connect(node)
        shown_count = await fleet.stored_report(shown_count)
        assert shown_count <= len(fleet.instance.stored_chunks())

    assert await fleet.committed_attempts() == [""]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("saga", [provision, declared_provision], ids=["function", "declared"])
async def test_step_resumes_after_each_of_three_workers_restarts(fleet, saga):
    """Three failed attempts would use up the default budget."""
    await fleet.add_worker()
    await fleet.add_worker()
    chunk = await fleet.start_order(saga)

    for _ in range(3):
        assert await fleet.host_of(chunk).stop() == 0
        await fleet.add_worker()
        chunk = await fleet.instance.first("chunk", after=chunk)

    assert await fleet.committed_attempts() == ["AMENDS_STOPPED"] * 3 + [""]
    assert fleet.instance.repeated_chunk_count() == 0


@pytest.mark.exhaustive
@each_kind
async def test_step_resumes_after_each_of_three_workers_is_killed(fleet, saga):
    await fleet.add_worker()
    chunk = await fleet.start_order(saga)

    for _ in range(3):
        stored_count = await fleet.stored_report(chunk.chunk)
        await fleet.host_of(chunk).kill()
        await fleet.add_worker()
        chunk = await fleet.instance.first("chunk", after=chunk)
        assert chunk.chunk >= stored_count

    assert len(await fleet.committed_attempts()) == 4


@pytest.mark.exhaustive
@each_kind
async def test_hung_step_is_retried_from_its_checkpoint_and_stops_when_it_wakes(fleet, saga):
    """The only worker must run the retry beside the hung thread."""
    await fleet.start_order(saga)

    with fleet.instance.hanging(attempt=1):
        hang = await fleet.instance.first("hang")
        resumed = await fleet.instance.first("chunk", after=hang)

    assert await fleet.committed_attempts() == ["AMENDS_SILENT", ""]
    assert resumed.time_s - hang.time_s >= HEARTBEAT_S - CHUNK_S
    assert fleet.instance.repeated_chunk_count() == 1


@pytest.mark.exhaustive
async def test_step_of_a_frozen_worker_resumes_at_the_other_and_stops_when_it_wakes(fleet):
    await fleet.add_worker()
    chunk = await fleet.start_order()
    stored_count = await fleet.stored_report(0)

    with frozen(fleet.host_of(chunk)):
        resumed = await fleet.instance.first("chunk", after=chunk)
    await fleet.instance.first("end")

    assert resumed.chunk >= stored_count
    assert (await fleet.committed_attempts())[0] == "AMENDS_SILENT"


@pytest.mark.exhaustive
async def test_rollback_past_a_hung_step_is_unproven_because_it_writes_again(fleet):
    await fleet.start_order()

    with fleet.instance.hanging(attempt=1):
        await fleet.instance.first("hang")
        await fleet.handle.abort("the customer cancelled")
        await fleet.result()
    result = await fleet.audited_result()

    assert result.unproven
    assert len(fleet.instance.stored_chunks()) == 1


@pytest.mark.sampled(1)
@each_kind
async def test_node_that_shuts_down_stops_the_step_and_the_other_resumes_it(fleet, saga):
    chunk = await fleet.start_order(saga)
    owner = await fleet.leave_owner()

    assert await owner.stop() == 0
    await fleet.instance.first("chunk", after=chunk)

    assert await fleet.committed_attempts() == ["AMENDS_STOPPED", ""]
    assert fleet.instance.repeated_chunk_count() == 0


@pytest.mark.exhaustive
@each_kind
async def test_step_of_a_killed_node_stops_and_resumes_from_its_stored_checkpoint(fleet, saga):
    await fleet.add_worker()  # One worker would keep two attempts apart by itself.
    chunk = await fleet.start_order(saga)
    owner = await fleet.leave_owner()
    stored_count = await fleet.stored_report(0)

    await owner.kill()
    resumed = await fleet.instance.first("chunk", after=chunk)

    assert resumed.chunk >= stored_count
    assert len(await fleet.committed_attempts()) == 2


@pytest.mark.exhaustive
@each_kind
async def test_step_of_a_node_that_is_frozen_past_its_lease_stops_by_itself(fleet, saga):
    """The frozen node's call stays open, so only the end of the permit can stop the handler."""
    await fleet.add_worker()
    chunk = await fleet.start_order(saga)
    owner = await fleet.leave_owner()
    stored_count = await fleet.stored_report(0)

    with frozen(owner):
        stop = await fleet.instance.first("end")
        resumed = await fleet.instance.first("chunk", after=chunk)
    await fleet.stored_report(resumed.chunk)

    assert stop.time_s < resumed.time_s
    assert resumed.chunk >= stored_count
    assert len(await fleet.committed_attempts()) == 2


@pytest.mark.exhaustive
@pytest.mark.parametrize("paused", ["node", "worker"])
async def test_short_pause_costs_no_attempt_and_no_chunk(fleet, paused):
    process = fleet.nodes[0] if paused == "node" else fleet.hosts[0]
    await fleet.start_order()
    await fleet.stored_report(0)

    await fleet.pause_briefly(process)

    assert await fleet.committed_attempts() == [""]
    assert fleet.instance.repeated_chunk_count() == 0
