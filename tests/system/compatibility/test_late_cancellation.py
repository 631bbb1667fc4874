"""A cancellation after the pivot does not park a saga that release 0.6.0 would commit (S6).

That release does not begin the listener's wait. But it ends a wait that has begun, even while the order is shipped.
"""

import pytest

from amends import SagaClient
from amends_coordinator.core.model.added_steps import EndRun, Suspension
from amends_coordinator.engine.added_steps import AddedStepEngine
from tests.support.release import python_path
from tests.support.scenarios import races
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.races import Note, node_process, serving, start_blocked, worker_process
from tests.support.waiting import eventually

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def suspensions(monkeypatch):
    """The suspensions that the node in this process has stored."""
    endings = []
    submit = AddedStepEngine.submit

    async def recording(runner, saga_id, request):
        stored = await submit(runner, saga_id, request)
        if isinstance(request, EndRun) and isinstance(request.ending, Suspension):
            endings.append(request.ending)
        return stored

    monkeypatch.setattr(AddedStepEngine, "submit", recording)
    return endings


async def assert_cancellation_is_not_taken(client, handle, suspensions):
    await eventually(lambda: bool(suspensions), what="the function is suspended during its shipment", bound_s=90)
    await client.signal(handle.saga_id, "cancel", Note())
    assert (await handle.get()).untaken_signals == ["cancel"]

    races.open_gates()
    assert await races.close(handle) == "shipped"


async def test_released_node_receives_the_cancellation(release_0_6_0, postgres_ledger, suspensions, tmp_path):
    async with (
        node_process(tmp_path, postgres_ledger, PYTHONPATH=python_path(release_0_6_0)) as old,
        SagaClient(old.address) as old_client,
        in_process_coordinator(tmp_path, ledger_url=postgres_ledger) as new,
        races.serving_steps(new.address),
        serving("functions", races.functions, new.address),
    ):
        handle = await start_blocked(new.client, races.cancellable, "order", "ship")
        await assert_cancellation_is_not_taken(old_client, handle, suspensions)


@pytest.mark.exhaustive
async def test_released_worker_continues_the_function(release_0_6_0, suspensions, tmp_path):
    async with in_process_coordinator(tmp_path) as node, races.serving_steps(node.address):
        async with serving("functions", races.functions, node.address):
            handle = await start_blocked(node.client, races.cancellable, "order", "ship")

        async with worker_process(tmp_path, node.address, PYTHONPATH=python_path(release_0_6_0)):
            await assert_cancellation_is_not_taken(node.client, handle, suspensions)
