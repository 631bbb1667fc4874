"""A long `def` step in an application with two embedded nodes. Its handler shares the fate of its node.

Each test ends with the audit, which reads the step's files and fails if two attempts overlapped (S2, S3, S4, S5).
"""

import asyncio
from urllib.parse import urlsplit

import pytest

from amends import Compensated
from tests.support.forwarder import forwarder
from tests.support.ledger.servers import ask
from tests.support.ports import CLOSED_PORT
from tests.support.restores.application import SAGAS
from tests.support.restores.fleet import frozen
from tests.support.restores.instance import HEARTBEAT_S

pytestmark = [pytest.mark.exhaustive, pytest.mark.crash, pytest.mark.timeout(240)]

each_kind = pytest.mark.parametrize("saga", SAGAS.values(), ids=SAGAS)

DISCONNECT_ALL = """
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid()
"""


@pytest.fixture
async def fleet(empty_fleet):
    await empty_fleet.add_embedded_node()
    await empty_fleet.add_embedded_node()
    await empty_fleet.connect()
    return empty_fleet


@each_kind
async def test_cancel_stops_the_step_before_its_instance_is_deleted(fleet, saga):
    await fleet.start_order(saga)

    await fleet.handle.abort("the customer cancelled")
    result = await fleet.audited_result()

    assert isinstance(result, Compensated)
    assert not result.unproven


@each_kind
async def test_step_moves_to_the_other_node_at_a_shutdown(fleet, saga):
    chunk = await fleet.start_order(saga)

    assert await fleet.host_of(chunk).stop() == 0
    await fleet.instance.first("chunk", after=chunk)

    assert await fleet.committed_attempts() == ["AMENDS_STOPPED", ""]
    assert fleet.instance.repeated_chunk_count() == 0


@each_kind
async def test_step_of_a_killed_node_resumes_without_another_heartbeat_after_the_lease(fleet, saga):
    chunk = await fleet.start_order(saga)
    stored_count = await fleet.stored_report(0)

    await fleet.host_of(chunk).kill()
    fenced_s = await fleet.fencing()
    resumed = await fleet.instance.first("chunk", after=chunk)

    # The margin is for the poll that noticed the fence. Without it, a wait of a whole heartbeat could pass.
    assert resumed.time_s - fenced_s < HEARTBEAT_S - 1
    assert resumed.chunk >= stored_count
    assert len(await fleet.committed_attempts()) == 2


async def test_step_of_a_node_that_loses_the_database_stops_before_the_other_resumes_it(empty_fleet, postgres_ledger):
    """The other node cannot tell this from a kill, so it does not wait for a heartbeat after the lease."""
    fleet = empty_fleet
    database_port = urlsplit(postgres_ledger).port

    with forwarder(database_port) as route:
        routed_url = postgres_ledger.replace(f":{database_port}/", f":{route.port}/")
        await fleet.add_embedded_node(routed_url)
        await fleet.connect(url=routed_url)
        chunk = await fleet.start_order()
        await fleet.add_embedded_node()
        await fleet.connect()
        await fleet.stored_report(0)

        route.target = CLOSED_PORT
        await asyncio.to_thread(ask, postgres_ledger, DISCONNECT_ALL)
        resumed = await fleet.instance.first("chunk", after=chunk)
        stop = await fleet.instance.first("end")

        assert resumed.pid != chunk.pid
        assert stop.time_s < resumed.time_s
        assert len(await fleet.committed_attempts()) == 2


async def test_step_that_was_frozen_with_its_node_stops_at_its_first_report(fleet):
    """Like a hung handler, it finishes its chunk. The audit allows no second one."""
    chunk = await fleet.start_order()
    await fleet.stored_report(0)

    with frozen(fleet.host_of(chunk)):
        await fleet.instance.first("chunk", after=chunk)
    stop = await fleet.instance.first("end")

    assert stop.attempt == chunk.attempt
    assert len(await fleet.committed_attempts()) == 2


async def test_short_pause_costs_no_attempt_and_no_chunk(fleet):
    chunk = await fleet.start_order()
    await fleet.stored_report(0)

    await fleet.pause_briefly(fleet.host_of(chunk))

    assert await fleet.committed_attempts() == [""]
    assert fleet.instance.repeated_chunk_count() == 0
