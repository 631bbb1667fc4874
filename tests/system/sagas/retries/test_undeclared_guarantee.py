"""A retry at a static participant is safe only if its guarantee was declared."""

import grpc
import pytest

from acme.v1 import charges_pb2
from amends import Guarantee, Retry, Saga
from amends.v1 import registry_service_pb2 as pb
from scenario.v1 import scenario_pb2
from tests.support.api.samples import files_of
from tests.support.scenarios.acme import CreateCharge, GetCharge, RefundCharge
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.raw import Reply, raw_steps
from tests.support.scenarios.sagas import QUICK, Do, Find

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

LOST_ONCE = [Reply(code=grpc.StatusCode.DEADLINE_EXCEEDED), Reply()]
REJECTED = [Reply(code=grpc.StatusCode.FAILED_PRECONDITION)]


@pytest.mark.parametrize(
    ("static", "of_step", "of_call", "call_count", "unproven"),
    [
        pytest.param(True, None, None, 1, False, id="undeclared"),
        pytest.param(False, None, None, 1, False, id="undeclared_and_self_registered"),
        pytest.param(True, Guarantee.KEY, None, 2, False, id="declared"),
        pytest.param(True, None, Guarantee.KEY, 2, True, id="may_be_a_default"),
        pytest.param(False, None, Guarantee.KEY, 2, False, id="self_registered"),
    ],
)
async def test_retry_needs_a_declared_guarantee(tmp_path, static, of_step, of_call, call_count, unproven):
    """S4, S16: `Find` stands for a compensation whose method declares nothing."""
    saga = Saga("pay", input=scenario_pb2.ScenarioInput)
    saga.step("a", Do(name="a"), guarantee=of_step).compensated_by(Find(), guarantee=of_call, retry=QUICK)
    saga.pivot("b", Do(name="b"))
    replies = {"b": REJECTED, "undo_a": LOST_ONCE}

    async with raw_steps(replies) as participant, in_process_coordinator(tmp_path) as coordinator:
        if static:
            connection = pb.StaticConnection(target=participant.address)
            files = files_of(scenario_pb2.DESCRIPTOR)
            request = pb.RegisterParticipantRequest(name="steps", connection=connection, descriptors=files)
            await coordinator.registry.RegisterParticipant(request)
        else:
            await coordinator.announce("steps", participant.address, instance_id="i-1.checked")

        handle = await coordinator.client.start(saga, scenario_pb2.ScenarioInput(), saga_id="s")
        await handle.wait()
        assert (await coordinator.client.get("s")).unproven is unproven

    assert len(participant.calls("a/compensation")) == call_count


@pytest.mark.parametrize("attempts", [1, 2], ids=["looked_up", "retried"])
@pytest.mark.parametrize("sends_key", [False, True])
async def test_rollback_after_a_lost_request_is_proven_only_with_a_key(tmp_path, attempts, sends_key):
    """S4: a static participant that gets no key would accept the first request after the compensation."""
    saga = Saga("pay", input=scenario_pb2.ScenarioInput)
    request_id = saga.key_uuid if sends_key else "natural-name"
    saga.step(
        "a",
        CreateCharge(request_id=request_id),
        guarantee=Guarantee.KEY,
        retry=Retry(maximum_attempts=attempts),
        lookup=GetCharge,
        compensation=RefundCharge,
    )
    saga.pivot("b", CreateCharge())
    codes = [grpc.StatusCode.UNAVAILABLE, None, grpc.StatusCode.FAILED_PRECONDITION, None]

    async def answer(request, context):
        if code := codes.pop(0):
            await context.abort(code, "as scripted")
        return b""

    methods = dict.fromkeys(("CreateCharge", "GetCharge", "RefundCharge"), grpc.unary_unary_rpc_method_handler(answer))
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("acme.v1.ChargeService", methods)])
    connection = pb.StaticConnection(target=f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
    files = files_of(charges_pb2.DESCRIPTOR)
    await server.start()
    try:
        async with in_process_coordinator(tmp_path) as coordinator:
            request = pb.RegisterParticipantRequest(name="acme", connection=connection, descriptors=files)
            await coordinator.registry.RegisterParticipant(request)
            end = await coordinator.client.run(saga, scenario_pb2.ScenarioInput())
    finally:
        await server.stop(None)

    assert codes == []
    assert end.unproven is not sends_key
