"""A node of 0.9.0 knows nothing of checks. It must never make an unchecked saga look checked."""

import asyncio

import grpc
import pytest

from amends import ParticipantServer, SagaClient
from amends.errors import NotYetError
from amends.v1.operator_service_pb2 import MarkSagaCheckedRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends_coordinator.ledger.factory import upgrade
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.processes import coordinator
from tests.support.unproven import add_assumption, run_unproven, vendor

pytestmark = [pytest.mark.compatibility, pytest.mark.exhaustive]


@pytest.fixture
async def old(release_0_9_0, postgres_database, tmp_path):
    await asyncio.to_thread(upgrade, postgres_database)
    node = coordinator(tmp_path, AMENDS_LEDGER_URL=postgres_database, PYTHONPATH=python_path(release_0_9_0))
    await node.start()
    yield node
    await node.kill()


async def test_assumption_of_a_released_node_clears_the_check(old, postgres_database, tmp_path):
    server = ParticipantServer("vendor", coordinator=old.address)
    server.add(vendor)
    async with server, SagaClient(old.address) as client, grpc.aio.insecure_channel(old.address) as channel:
        await server.announced()
        await run_unproven(client, "p-1", is_declined=True)
        async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
            request = MarkSagaCheckedRequest(saga_id="p-1", reason="no charge remains")
            await OperatorServiceStub(new.channel).MarkSagaChecked(request)
            assert [saga async for saga in new.client.list(unchecked=True)] == []

        with pytest.raises(NotYetError, match="too old to filter sagas by whether they were checked"):
            await anext(client.list(unchecked=True))
        await add_assumption(client, OperatorServiceStub(channel), "p-1")

    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
        assert [saga.saga_id async for saga in new.client.list(unchecked=True)] == ["p-1"]
