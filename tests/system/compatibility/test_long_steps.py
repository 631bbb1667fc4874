"""A long step ends truthfully beside a node or a worker of 0.9.0, which knows no heartbeat (S3, S4)."""

import asyncio

import pytest

from amends import Compensated, Saga
from amends_coordinator.calls.watching import SHORTEST_PERMIT_S
from amends_coordinator.ledger.factory import upgrade
from tests.support.release import python_path
from tests.support.restores.application import HOUR, create, declared_provision, provision, restore, wipe
from tests.support.restores.fleet import running_fleet
from tests.support.restores.instance import BOUND_S, CHUNK_S, HEARTBEAT_S, Order
from tests.support.waiting import eventually

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(300)]

PLAIN_WORKER = "tests.system.compatibility.plain_restores"
SHORT_GRACES = {"AMENDS_STOP_GRACE_S": "1", "AMENDS_ABORT_GRACE_S": "1"}
"""A step that nobody can tell to stop uses up both."""


@pytest.fixture
def released(release_0_9_0):
    return {"PYTHONPATH": python_path(release_0_9_0)}


@pytest.fixture
async def fleet(postgres_database, tmp_path):
    await asyncio.to_thread(upgrade, postgres_database)
    async with running_fleet(postgres_database, tmp_path) as running:
        yield running


@pytest.fixture
def nodes(fleet, released):
    """A node of 0.9.0 and a current one. Neither is started."""
    return fleet.new_node(**released, **SHORT_GRACES), fleet.new_node()


async def hand_over(fleet, owner, successor, ending, saga=declared_provision):
    """Start the order at one node, end that node, and return the first chunk of the other's attempt."""
    await owner.start()
    await fleet.add_worker()
    await fleet.add_worker()  # One worker would keep two attempts apart by itself.
    await fleet.connect(owner)
    chunk = await fleet.start_order(saga)

    await successor.start()
    await fleet.connect(successor)
    await getattr(owner, ending)()
    return await fleet.instance.first("chunk", after=chunk)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("ending", "saga"), [("kill", provision), ("stop", declared_provision)], ids=["kill", "stop"])
async def test_released_node_takes_a_step_over_and_begins_it_again(fleet, nodes, ending, saga):
    """It sends no checkpoint, and leaves the stored report in the ledger, where it must not outlive the step."""
    old, new = nodes
    resumed = await hand_over(fleet, new, old, ending, saga)
    fleet.instance.hurry()
    await fleet.result()

    await new.start()
    await fleet.connect(new)

    assert resumed.chunk == 0
    assert len(await fleet.committed_attempts()) == 2


@pytest.mark.exhaustive
@pytest.mark.parametrize(("ending", "saga"), [("kill", declared_provision), ("stop", provision)], ids=["kill", "stop"])
async def test_current_node_takes_a_step_over_and_asks_for_its_reports(fleet, nodes, ending, saga):
    old, new = nodes
    resumed = await hand_over(fleet, old, new, ending, saga)

    await fleet.stored_report(resumed.chunk)

    assert len(await fleet.committed_attempts()) == 2


@pytest.mark.exhaustive
async def test_rollback_is_unproven_after_an_attempt_of_a_released_node(fleet, nodes):
    """That node has cancelled its attempt, so the handler has never said that it stopped."""
    old, new = nodes
    await hand_over(fleet, old, new, "stop")

    await fleet.handle.abort("the customer cancelled")
    result = await fleet.audited_result()

    assert isinstance(result, Compensated)
    assert result.unproven
    assert fleet.instance.stored_chunks() is None


@pytest.mark.exhaustive
async def test_rollback_by_a_released_node_is_unproven_if_the_step_has_a_compensation(fleet, nodes):
    """It cannot tell the step to stop, so it cancels the call after the grace period."""
    old, new = nodes
    saga = Saga("wiped", input=Order, timeout=HOUR)
    saga.step("create", create(saga.input))
    saga.step("restore", restore(saga.input), compensation=wipe(saga.input))
    await hand_over(fleet, new, old, "stop", saga)

    await fleet.handle.abort("the customer cancelled")
    result = await fleet.result()

    assert isinstance(result, Compensated)
    assert result.unproven
    assert len(fleet.instance.events("delete")) == 2


@pytest.mark.exhaustive
async def test_rollback_by_a_released_node_lets_a_step_without_a_compensation_write_at_most_one_chunk(fleet, nodes):
    """That release takes such a step for a read, and so calls the rollback proven. The upgrade guide warns of it."""
    old, new = nodes
    await hand_over(fleet, new, old, "stop")

    await fleet.handle.abort("the customer cancelled")
    result = await fleet.result()
    await fleet.instance.first("end", after=fleet.instance.events("chunk")[0])

    assert isinstance(result, Compensated)
    assert len(fleet.instance.stored_chunks() or ()) <= 1


@pytest.fixture
async def downgraded(fleet, released):
    """The first chunk of a restore that has moved to a worker of 0.9.0, as when a deployment is reverted."""
    await fleet.connect(await fleet.add_node(**SHORT_GRACES))
    current = await fleet.add_worker()
    chunk = await fleet.start_order()
    await fleet.stored_report(0)

    assert await current.stop() == 0
    await fleet.add_worker(PLAIN_WORKER, **released)
    return await fleet.instance.first("chunk", after=chunk)


@pytest.mark.exhaustive
async def test_step_of_a_released_worker_is_not_silent_although_it_never_reports(fleet, downgraded):
    chunk_count = 2 * max(HEARTBEAT_S, SHORTEST_PERMIT_S) / CHUNK_S

    await eventually(
        lambda: len(fleet.instance.events("chunk", downgraded.attempt)) > chunk_count,
        what="the step has worked for two heartbeats",
        bound_s=BOUND_S,
    )

    assert downgraded.chunk == 0
    assert await fleet.committed_attempts() == ["AMENDS_STOPPED", ""]


@pytest.mark.exhaustive
@pytest.mark.usefixtures("downgraded")
async def test_rollback_is_unproven_because_the_step_of_a_released_worker_writes_on(fleet):
    await fleet.handle.abort("the customer cancelled")
    result = await fleet.result()

    await eventually(fleet.instance.stored_chunks, what="the step writes after the deletion")

    assert isinstance(result, Compensated)
    assert result.unproven
    assert fleet.instance.events("delete")
