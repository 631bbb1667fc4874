"""What earlier releases stored about classes with validators keeps its meaning, and those validators still run."""

from datetime import timedelta

import grpc
import pytest

from amends import InvalidRequestError, ParticipantServer, SagaClient
from amends._client.start_requests import StoredStart
from amends._payloads import message_class
from amends.v1.registry_service_pb2 import ListIncompatibilitiesRequest, RegisterParticipantRequest
from amends.v1.registry_service_pb2_grpc import RegistryServiceStub
from tests.support.release import call_under
from tests.support.scenarios.processes import coordinator
from tests.system.compatibility import inferred_validators, outbox_starts
from tests.system.compatibility.inferred_validators import VALUES, Checked, Debit, Regional, received

pytestmark = [pytest.mark.compatibility, pytest.mark.slow]

MINUTE = timedelta(minutes=1)


@pytest.fixture
async def node(running, tmp_path):
    received.clear()
    return await running(coordinator(tmp_path))


@pytest.fixture
async def client(node):
    async with SagaClient(node.address) as client:
        yield client


def serving(node, service):
    server = ParticipantServer("orders", coordinator=node.address)
    server.add(service)
    return server


async def start_row(client, row):
    """Start a saga as the outbox relay does, and return its id."""
    stored = StoredStart(bytes.fromhex(row))
    await client.start_stored(stored, MINUTE)
    return stored.request.saga_id


async def finish(client, saga_id):
    await client.signal(saga_id, "go", Debit(0))
    await client.handle(saga_id, saga_id).result()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("release", ["release_0_11_0", "release_0_7_0", "release_0_1_0_second"])
async def test_stored_outbox_starts_still_start(release, request, node, client):
    rows = await call_under(request.getfixturevalue(release), outbox_starts.rows)

    async with serving(node, outbox_starts.service):
        await client.run(outbox_starts.saga, outbox_starts.Customer("a@example.com"))  # This is the default version.
        for name in ("by-name", "with-definition"):
            saga_id = await start_row(client, rows[name])
            assert await client.handle(outbox_starts.saga, saga_id).result() == outbox_starts.Address("ada@example.com")


async def test_validated_values_reach_their_steps_unchanged(release_0_11_0, node, client):
    rows = await call_under(release_0_11_0, inferred_validators.validated_starts)

    async with serving(node, inferred_validators.service):
        for row in rows:
            await finish(client, await start_row(client, row))

    assert received == VALUES


async def test_default_that_a_stored_definition_leaves_out_is_computed(release_0_11_0, node, client):
    row = await call_under(release_0_11_0, inferred_validators.start_without_a_setting)

    async with serving(node, inferred_validators.service):
        await finish(client, await start_row(client, row))

    assert received == [Regional(amount=4, region="north")]


async def test_start_of_a_stored_definition_is_checked_if_a_service_has_the_class(release_0_11_0, node, client):
    row = await call_under(release_0_11_0, inferred_validators.unchecked_start)
    message_class(Checked)  # This process now has the class.

    async with serving(node, inferred_validators.service):
        with pytest.raises(InvalidRequestError, match="the amount must be positive"):
            await start_row(client, row)


async def test_unchanged_validators_are_no_incompatibility(release_0_11_0, node, client):
    rows = await call_under(release_0_11_0, inferred_validators.validated_starts)
    released = await call_under(release_0_11_0, inferred_validators.registration)
    old = RegisterParticipantRequest.FromString(bytes.fromhex(released))
    old.instance.instance_id = "old"
    old.instance.address = node.address
    new = RegisterParticipantRequest.FromString(bytes.fromhex(await inferred_validators.registration()))

    async with grpc.aio.insecure_channel(node.address) as channel:
        registry = RegistryServiceStub(channel)
        await registry.RegisterParticipant(old)
        for row in rows:
            await start_row(client, row)

        request = ListIncompatibilitiesRequest(
            name=new.name, services=new.services, descriptors=new.descriptors, payload_classes=new.payload_classes
        )
        assert list((await registry.ListIncompatibilities(request)).incompatibilities) == []
