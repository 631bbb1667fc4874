"""What a person sees who has only grpcurl: short summaries, errors that name what is missing, and comments."""

import asyncio
import json
from functools import partial

import grpc
import pytest

import amends
from amends.v1 import operator_service_pb2, registry_service_pb2
from amends.v1 import saga_service_pb2 as pb
from amends.v1.saga_pb2 import Saga
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.coordinator.grpc_api.grpcurl.clients import by_grpcurl, run
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.operator_client import OperatorClient
from tests.support.scenarios.raw import Reply, raw_steps
from tests.support.scenarios.sagas import steps

pytestmark = [pytest.mark.slow, pytest.mark.grpcurl, pytest.mark.timeout(120, func_only=True)]

ORDER = steps("a", "b", "c", "d", "e", undo_retry=amends.Retry(maximum_refusal_count=1))
DECLINED = Reply(code=grpc.StatusCode.FAILED_PRECONDITION, text="card declined")
SHIPPED = Reply(code=grpc.StatusCode.FAILED_PRECONDITION, text="already shipped")
DOWN = Reply(code=grpc.StatusCode.UNAVAILABLE, text="vendor down")
SCREEN_LINES = 40


@pytest.fixture
async def participant():
    async with raw_steps() as participant:
        yield participant


@pytest.fixture
async def node(tmp_path, participant):
    async with in_process_coordinator(tmp_path, participant_lease_s=3_600) as node:
        await node.announce("steps", participant.address)
        yield node


@pytest.fixture
def call(grpcurl, node):
    return partial(by_grpcurl, grpcurl, node.address)


async def summary(call):
    response = await call("SagaService/GetSaga", saga_id="s", view="SAGA_VIEW_BASIC")
    assert len(json.dumps(response, indent=2).splitlines()) <= SCREEN_LINES
    return response["saga"]


async def test_running_saga_shows_the_call_that_it_retries(node, participant, call):
    participant.plan = {"c/action": [DOWN]}
    await node.client.start(ORDER, ScenarioInput(), saga_id="s")
    await OperatorClient(node, "s").once(lambda saga: any(intent.last_error for intent in saga.intents))

    saga = await summary(call)

    assert saga["state"] == "STATE_RUNNING"
    assert [(intent["step"], intent["lastError"]) for intent in saga["intents"]] == [("c", "vendor down")]


async def test_stuck_saga_shows_its_dead_letter_until_that_is_retried(node, participant, call):
    participant.plan = {"e/action": [DECLINED], "b/compensation": [SHIPPED]}
    await node.client.run(ORDER, ScenarioInput(), saga_id="s")

    stuck = await summary(call)
    (letter,) = stuck["deadLetters"]
    participant.plan = {}
    await call("OperatorService/RetryDeadLetter", dead_letter_id=letter["deadLetterId"], reason="recalled")
    await OperatorClient(node, "s").wait_for_state("COMPENSATED")
    rolled_back = await summary(call)

    assert stuck["state"] == "STATE_COMPENSATION_FAILED"
    assert stuck["attentionRequired"]
    assert stuck["compensationsOwed"] == 1
    assert letter["lastError"] == "already shipped"
    assert rolled_back["failure"]["step"] == "e"
    assert rolled_back["failure"]["message"] == "card declined"
    assert not rolled_back.keys() & {"attentionRequired", "deadLetters", "intents"}


async def test_waiter_shows_its_locks(node, call):
    locking = amends.Saga("locking", input=ScenarioInput)
    locking.lock("note", locking.input.note)
    locking.wait_for("go", ScenarioInput)

    await node.client.start(locking, ScenarioInput(note="a"), saga_id="holder")
    await node.client.start(locking, ScenarioInput(note="a"), saga_id="s")

    assert (await summary(call))["waitsFor"] == "its locks (note)"


async def test_watch_streams_the_summary_until_the_end(node, participant):
    released = asyncio.Event()
    participant.plan = {"a/action": [Reply(until=released)], "e/action": [DECLINED]}
    await node.client.start(ORDER, ScenarioInput(), saga_id="s")

    watched = []
    async for response in node.sagas.WatchSaga(pb.WatchSagaRequest(saga_id="s", view=pb.SAGA_VIEW_BASIC)):
        watched.append(response.saga)
        released.set()
    ended = await node.sagas.GetSaga(pb.GetSagaRequest(saga_id="s", view=pb.SAGA_VIEW_BASIC))

    assert watched[0].state == Saga.STATE_RUNNING
    assert max(len(saga.intents) for saga in watched) == 1
    assert watched[-1] == ended.saga


@pytest.mark.parametrize("name", [ORDER.name, "unknown", "nul\0"])
async def test_start_without_an_input_names_the_type_of_a_known_definition(node, name):
    await node.client.run(ORDER, ScenarioInput())

    with pytest.raises(grpc.aio.AioRpcError) as refusal:
        await node.sagas.StartSaga(pb.StartSagaRequest(definition_name=name))

    message = refusal.value.details()
    assert "input: is required" in message
    assert ('{"@type": "type.googleapis.com/scenario.v1.ScenarioInput"}' in message) == (name == ORDER.name)


async def test_statistics_cover_all_sagas_by_default(node, call):
    await node.client.run(ORDER, ScenarioInput())

    (row,) = (await call("OperatorService/GetSagaStatistics"))["definitions"]

    assert row["committedCounts"] == ["1"]


async def test_every_method_accepts_an_empty_request_or_names_a_required_field(node):
    modules = (pb, operator_service_pb2, registry_service_pb2)
    services = [service for module in modules for service in module.DESCRIPTOR.services_by_name.values()]
    unclear = {}

    for method in (method for service in services for method in service.methods):
        try:
            await node.channel.unary_unary(f"/{method.containing_service.full_name}/{method.name}")(b"")
        except grpc.aio.AioRpcError as error:
            field, _, problem = error.details().partition(": ")
            if field not in method.input_type.fields_by_name or not problem.startswith("is required"):
                unclear[method.name] = error.details()

    assert unclear == {}


async def test_describe_shows_the_comments_of_the_protos(grpcurl, node):
    described = await run(grpcurl, "-plaintext", node.address, "describe", "amends.v1.GetSagaRequest")

    assert "// Request of `GetSaga`.\nmessage GetSagaRequest" in described
    assert "// The saga's id. Required.\n  string saga_id = 1;" in described
