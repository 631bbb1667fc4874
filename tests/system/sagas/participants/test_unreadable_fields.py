"""A caller's copy of a proto has `double amount`, and a running service has registered `int64 amount`."""

from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import cache

import grpc
import pytest

from amends.v1.registry_service_pb2 import (
    ParticipantInstance,
    PayloadClasses,
    RegisterParticipantRequest,
    StaticConnection,
)
from amends.v1.saga_definition_pb2 import SagaDefinition
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import RegisterSagaDefinitionRequest, StartSagaRequest, WaitSagaRequest
from amends_coordinator.definitions.protobuf.descriptors import message_class
from amends_coordinator.definitions.protobuf.schema import Schema
from tests.support.definitions.protos import compile_protos
from tests.support.scenarios.coordinator import InProcessCoordinator, in_process_coordinator
from tests.support.waiting import pause

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

PROTO = """
package till;
message Payment { string card = 1; %s amount = 2; }
message Receipt { %s balance = 1; }
service Till { rpc Charge(Payment) returns (Receipt); }
"""


@cache
def files(types):
    """`types` is the type of the amount, and after a space that of the balance if it is not `int64`."""
    amount_type, _, balance_type = types.partition(" ")
    return compile_protos(till=PROTO % (amount_type, balance_type or "int64"))


@cache
def payment_class(amount_type):
    return message_class(Schema(files(amount_type)).message("till.Payment"))


@dataclass
class Site:
    """`charged` holds each server's type of the amount, and the amount that it has read."""

    node: InProcessCoordinator
    stack: AsyncExitStack
    charged: list = field(default_factory=list)

    async def serve(self, amount_type):
        async def charge(request, context):
            self.charged.append((amount_type, request.amount))
            receipt_class = message_class(Schema(files(amount_type)).message("till.Receipt"))
            return receipt_class(balance=int(request.amount)).SerializeToString()

        handler = grpc.unary_unary_rpc_method_handler(charge, payment_class(amount_type).FromString)
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("till.Till", {"Charge": handler})])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        self.stack.push_async_callback(server.stop, None)
        return address

    async def deploy(self, amount_type, **fields):
        instance = ParticipantInstance(instance_id=amount_type.replace(" ", "-"), address=await self.serve(amount_type))
        await self.register(amount_type, instance=instance, **fields)

    async def register(self, amount_type, **fields):
        request = RegisterParticipantRequest(
            name="till", services=["till.Till"], descriptors=files(amount_type), **fields
        )
        await self.node.registry.RegisterParticipant(request)

    async def start(self, amount_type, amount):
        bindings = [{"target": "amount", "input": "amount"}]
        action = {"method": "till.Till/Charge", "request": {"bindings": bindings}}
        step = {"name": "charge", "kind": "STEP_KIND_PIVOT", "action": action}
        definition = SagaDefinition(name="pay", input_type="till.Payment", steps=[step], descriptors=files(amount_type))
        await self.node.sagas.RegisterSagaDefinition(
            RegisterSagaDefinitionRequest(definition=definition, make_default=True)
        )

        request = StartSagaRequest(definition_name="pay")
        request.input.Pack(payment_class(amount_type)(card="visa", amount=amount))
        return (await self.node.sagas.StartSaga(request)).saga.saga_id

    async def commits(self, saga_id):
        waited = await self.node.sagas.WaitSaga(WaitSagaRequest(saga_id=saga_id, wait_timeout={"seconds": 30}))
        return waited.saga.state == Saga.STATE_COMMITTED

    async def first_error(self, saga_id):
        while True:
            saga = await self.node.client.get(saga_id)
            if saga.state != Saga.STATE_RUNNING or saga.intents[0].last_error:
                return saga.intents[0].last_error
            await pause()


@pytest.fixture
async def site(tmp_path):
    async with AsyncExitStack() as stack:
        yield Site(await stack.enter_async_context(in_process_coordinator(tmp_path)), stack)


@pytest.fixture(params=[{"payload_classes": PayloadClasses()}, {}], ids=["Python SDK", "another language"])
def sdk_fields(request):
    return request.param


@pytest.mark.provokes("incompatible-types")
async def test_call_waits_until_an_instance_can_read_its_amount(site, sdk_fields):
    await site.deploy("int64", **sdk_fields)
    assert await site.commits(await site.start("int64", 7))

    saga_id = await site.start("double", 25)

    assert "has another type for the field till.Payment.amount" in await site.first_error(saga_id)
    assert site.charged == [("int64", 7)]

    await site.deploy("double", **sdk_fields)

    assert await site.commits(saga_id)
    assert site.charged == [("int64", 7), ("double", 25)]


async def test_rolling_deployment_sends_each_call_to_an_instance_that_can_read_it(site, sdk_fields):
    await site.deploy("int64", **sdk_fields)
    await site.deploy("double", **sdk_fields)

    amounts = [("int64", 1), ("int64", 2), ("double", 3), ("double", 4)]
    for amount_type, amount in amounts:
        assert await site.commits(await site.start(amount_type, amount))

    assert site.charged == amounts


async def test_negative_amount_waits_for_an_instance_with_a_signed_field(site, sdk_fields):
    await site.deploy("uint64", **sdk_fields)
    assert await site.commits(await site.start("int32", 7))

    saga_id = await site.start("int64", -25)
    assert "cannot hold this value of the field till.Payment.amount" in await site.first_error(saga_id)
    await site.deploy("int64", **sdk_fields)

    assert await site.commits(saga_id)
    assert site.charged == [("uint64", 7), ("int64", -25)]


async def test_amount_that_32_bits_would_truncate_waits_for_a_widened_instance(site, sdk_fields):
    await site.deploy("int32", **sdk_fields)
    assert await site.commits(await site.start("int64", 7))

    saga_id = await site.start("int64", 5_000_000_000)
    assert "cannot hold this value of the field till.Payment.amount" in await site.first_error(saga_id)
    await site.deploy("int64", **sdk_fields)

    assert await site.commits(saga_id)
    assert site.charged == [("int32", 7), ("int64", 5_000_000_000)]


async def test_call_that_leaves_the_field_unset_is_sent(site, sdk_fields):
    await site.deploy("int64", **sdk_fields)

    assert await site.commits(await site.start("double", 0))


async def test_call_waits_until_the_saga_can_read_the_response(site):
    await site.deploy("int64 double")

    saga_id = await site.start("int64", 25)
    assert "has another type for the field till.Receipt.balance" in await site.first_error(saga_id)
    await site.deploy("int64")

    assert await site.commits(saga_id)
    assert site.charged == [("int64", 25)]


async def test_response_that_32_bits_would_truncate_is_an_unknown_outcome(site):
    await site.deploy("int64 int64")
    assert await site.commits(await site.start("int64 int32", 7))

    saga_id = await site.start("int64 int32", 5_000_000_000)

    assert "don't fit it" in await site.first_error(saga_id)


@pytest.mark.parametrize(("registered", "called", "amount"), [("int64", "double", 25), ("uint64", "int64", -25)])
async def test_call_waits_until_a_static_participant_is_registered_again(site, registered, called, amount):
    connection = StaticConnection(target=await site.serve(called))
    await site.register(registered, connection=connection)

    saga_id = await site.start(called, amount)
    assert "the field till.Payment.amount" in await site.first_error(saga_id)
    assert site.charged == []
    await site.register(called, connection=connection)

    assert await site.commits(saga_id)
    assert site.charged == [(called, amount)]


@pytest.mark.parametrize(("code", "is_sent"), [("incompatible-types:Charge", True), ("incompatible-types", False)])
async def test_difference_can_be_accepted_only_for_a_named_method(site, accept_warnings, code, is_sent):
    accept_warnings(code)
    await site.deploy("int64")

    error = await site.first_error(await site.start("uint64", 2**64 - 1))

    assert ("cannot hold" not in error) == is_sent
    assert site.charged == [("int64", -1)] * is_sent
