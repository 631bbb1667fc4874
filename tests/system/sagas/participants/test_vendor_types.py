"""A worker's copy of a vendor's protos differs from the vendor's server in one message."""

from contextlib import AsyncExitStack
from functools import cache
from types import SimpleNamespace

import grpc
import pytest

from amends.v1.registry_service_pb2 import ParticipantInstance, RegisterParticipantRequest, StaticConnection
from amends.v1.saga_definition_pb2 import SagaDefinition
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import RegisterSagaDefinitionRequest, StartSagaRequest
from tests.support.definitions.protos import compile_protos
from tests.support.scenarios.coordinator import in_process_coordinator

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

PROTO = """
package vendor;
import "google/protobuf/any.proto";
message Name { string name = 1; }
message Quota { %s quota = 1; }
message Limits { repeated Quota quotas = 1; }
message Envelope { google.protobuf.Any body = 1; }
service Api {
  rpc Create(Name) returns (Name);
  rpc Delete(Name) returns (Name);
  rpc SetQuota(Quota) returns (Name);
  rpc GetLimits(Name) returns (Limits);
  rpc Send(Envelope) returns (Name);
}
service Lookups { rpc Find(Name) returns (Name); }
service Quotas { rpc Find(Name) returns (Limits); }
"""


@cache
def files(quota_type):
    return compile_protos(vendor=PROTO % quota_type)


@pytest.fixture
async def site(tmp_path):
    """Yield a coordinator and a vendor's server, neither of which has a participant yet."""
    received = []

    class Vendor(grpc.GenericRpcHandler):
        def service(self, details):
            async def answer(request, context):
                received.append(details.method.rpartition("/")[2])
                return b""

            return grpc.unary_unary_rpc_method_handler(answer) if details.method.startswith("/vendor.") else None

    async with AsyncExitStack() as stack:
        server = grpc.aio.server(handlers=[Vendor()])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        stack.push_async_callback(server.stop, None)
        coordinator = await stack.enter_async_context(in_process_coordinator(tmp_path))
        yield SimpleNamespace(coordinator=coordinator, address=address, received=received)


async def add_vendor(site):
    connection = StaticConnection(target=site.address)
    request = RegisterParticipantRequest(
        name="vendor", services=["vendor.Api"], connection=connection, descriptors=files("int32")
    )
    await site.coordinator.registry.RegisterParticipant(request)


async def add_worker(site, service="vendor.Lookups"):
    instance = ParticipantInstance(instance_id="i-1", address=site.address)
    request = RegisterParticipantRequest(
        name="worker", services=[service], instance=instance, descriptors=files("string")
    )
    await site.coordinator.registry.RegisterParticipant(request)


async def run_step(site, action, compensation="Delete", quota_type="string"):
    """Run a saga of one step, by default with the worker's copy of the types."""
    step = {
        "name": "call",
        "action": {"method": f"vendor.Api/{action}", "request": {}, "retry": {"maximum_refusal_count": 1}},
        "compensation": {"method": f"vendor.Api/{compensation}", "request": {}},
    }
    definition = SagaDefinition(name="provision", input_type="vendor.Name", steps=[step], descriptors=files(quota_type))
    sagas = site.coordinator.sagas
    await sagas.RegisterSagaDefinition(RegisterSagaDefinitionRequest(definition=definition, make_default=True))

    name = {"type_url": "type.googleapis.com/vendor.Name"}
    request = StartSagaRequest(definition_name="provision", input=name, wait_timeout={"seconds": 30})
    return (await sagas.StartSaga(request)).saga


@pytest.mark.parametrize("order", [(add_vendor, add_worker), (add_worker, add_vendor)], ids=["vendor", "worker"])
async def test_unused_message_may_differ_whichever_registers_first(site, order):
    for register in order:
        await register(site)

    saga = await run_step(site, "Create")

    assert saga.state == Saga.STATE_COMMITTED
    assert site.received == ["Create"]


async def test_message_that_both_serve_is_refused_with_a_way_out_for_a_customer(site):
    await add_vendor(site)

    with pytest.raises(grpc.aio.AioRpcError, match=r"'vendor\.Quota' is incompatible.*return your own classes"):
        await add_worker(site, "vendor.Quotas")


@pytest.mark.parametrize(
    ("action", "compensation"),
    [("SetQuota", "Delete"), ("GetLimits", "Delete"), ("Send", "Delete"), ("Create", "GetLimits")],
    ids=["request", "nested in the response", "Any", "compensation"],
)
async def test_step_that_uses_the_differing_message_is_not_sent(site, action, compensation):
    """The server would read the worker's quota of "5" as 0."""
    await add_vendor(site)
    await add_worker(site)

    saga = await run_step(site, action, compensation)

    assert saga.state == Saga.STATE_COMPENSATED
    assert saga.failure.reason == "DESCRIPTOR_CONFLICT"
    assert "in vendor.Quota, field 1 is 'string' here and 'int32' there" in saga.failure.message
    assert site.received == []


async def test_each_saga_is_checked_by_its_own_types_even_after_the_worker_has_stopped(site):
    await add_vendor(site)
    await add_worker(site)
    await site.coordinator.withdraw("worker")

    matching = await run_step(site, "SetQuota", quota_type="int32")
    differing = await run_step(site, "SetQuota")

    assert matching.state == Saga.STATE_COMMITTED
    assert differing.failure.reason == "DESCRIPTOR_CONFLICT"
    assert site.received == ["SetQuota"]


async def test_step_with_a_copy_that_nobody_has_registered_is_sent_if_it_leaves_the_field_unset(site):
    await add_vendor(site)

    saga = await run_step(site, "SetQuota")

    assert saga.state == Saga.STATE_COMMITTED
