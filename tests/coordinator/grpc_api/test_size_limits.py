"""Responses fit a default gRPC client, and error statuses fit a default nginx."""

import grpc
import pytest

from amends import Saga
from amends.v1 import registry_service_pb2, saga_pb2, saga_service_pb2_grpc
from amends.v1 import saga_service_pb2 as pb
from amends_coordinator.grpc_api import response_size
from scenario.v1.scenario_pb2 import DoRequest, DoResponse, ScenarioInput, ScenarioOutput
from tests.coordinator.grpc_api.conftest import start_request
from tests.support.api.refusals import refused
from tests.support.api.samples import errand
from tests.support.nginx import nginx
from tests.support.scenarios.coordinator import announcement, in_process_coordinator
from tests.support.scenarios.raw import Reply, raw_steps
from tests.support.scenarios.sagas import Do, Undo


async def run_echo(coordinator, text, names):
    """Run a saga whose input, output, requests and responses contain `text`. The participant reads at most 4 MiB."""
    saga = Saga("echo", input=ScenarioInput, output=ScenarioOutput)
    for name in names:
        step = saga.step(name, Do(name=saga.input.note if len(text) < 4 << 20 else name, amount=1))
        step.compensated_by(Undo(effect_id=step.response.effect_id, name=name))
    saga.output(ScenarioOutput)(effect_id=saga.input.note)
    reply = Reply(body=DoResponse(name=text).SerializeToString())
    async with raw_steps({name: [reply] for name in names}) as participant:
        await coordinator.announce("steps", participant.address)
        return await coordinator.client.run(saga, ScenarioInput(note=text), saga_id="s-1")


async def fetch(stub, payload):
    """Return a payload's bytes, following its placeholder if it has one."""
    omitted = saga_pb2.OmittedPayload()
    if not payload.Unpack(omitted):
        return payload.value
    data = b""
    offset = 0
    while not data or offset:
        part = await stub.GetSagaPayload(pb.GetSagaPayloadRequest(saga_id="s-1", name=omitted.name, offset=offset))
        data = data + part.payload.value + part.chunk
        offset = part.next_offset
    assert len(data) == omitted.size_bytes
    return data


@pytest.mark.slow
async def test_default_client_reads_every_payload_of_a_large_saga(tmp_path):
    text = "x" * 700_000
    async with in_process_coordinator(tmp_path) as coordinator:
        await run_echo(coordinator, text, "abc")
        stub = coordinator.sagas
        saga = (await stub.GetSaga(pb.GetSagaRequest(saga_id="s-1"))).saga

        watched = [each.saga async for each in stub.WatchSaga(pb.WatchSagaRequest(saga_id="s-1"))]
        assert watched[-1].intents == saga.intents
        assert ScenarioOutput.FromString(saga.output.value).effect_id == text
        assert len(saga.intents) == 3
        for intent in saga.intents:
            assert DoRequest.FromString(await fetch(stub, intent.request)).name == text
            assert DoResponse.FromString(await fetch(stub, intent.response)).name == text
        assert (await coordinator.client.get("s-1")).ByteSize() > 8 * len(text), "the SDK states a higher limit"
        for name, offset, path in (("d/action/request", 0, "name"), ("input", -1, "offset")):
            request = pb.GetSagaPayloadRequest(saga_id="s-1", name=name, offset=offset)
            assert (await refused(stub.GetSagaPayload(request))).paths == (path,)


@pytest.mark.slow
async def test_payload_above_4_mib_is_returned_in_chunks(tmp_path):
    text = "0123456789" * 450_000
    async with in_process_coordinator(tmp_path, payload_limit_bytes=8 << 20) as coordinator:
        assert (await run_echo(coordinator, text, "a")).output.effect_id == text
        stub = coordinator.sagas
        for saga in (
            (await stub.WaitSaga(pb.WaitSagaRequest(saga_id="s-1"))).saga,
            (await stub.ListSagas(pb.ListSagasRequest())).sagas[0],
            (await stub.StartSaga(start_request(name="echo", payload=ScenarioInput(note=text)))).saga,
        ):
            assert ScenarioOutput.FromString(await fetch(stub, saga.output)).effect_id == text


class NoMetadata:
    def invocation_metadata(self):
        return ()


def test_oldest_dead_letters_are_omitted_and_counted():
    letters = [saga_pb2.DeadLetter(dead_letter_id=str(n), last_error="x" * 2_048) for n in range(3_000)]
    data = response_size.serialize_response(pb.GetSagaResponse(saga={"dead_letters": letters}), NoMetadata())
    saga = pb.GetSagaResponse.FromString(data).saga
    assert len(data) <= 4 << 20
    assert list(saga.dead_letters) == letters[saga.omitted_dead_letter_count :]


def test_oversized_descriptors_are_left_out():
    response = pb.GetSagaDefinitionResponse(definition=errand())
    response.definition.descriptors.file.add(name="x" * (4 << 20))
    definition = type(response).FromString(response_size.serialize_response(response, NoMetadata())).definition
    assert definition.steps == errand().steps
    assert not definition.HasField("descriptors")


async def test_page_cut_by_size_continues_with_the_next_item(served, monkeypatch):
    monkeypatch.setattr(response_size, "CHUNK_BYTES", 1)
    for name in "abc":
        await served.registry.RegisterParticipant(announcement(name, f"127.0.0.1:{served.port}"))
    pages = []
    token = ""
    while not pages or token:
        page = await served.registry.ListParticipants(registry_service_pb2.ListParticipantsRequest(page_token=token))
        pages.append([each.name for each in page.participants])
        token = page.next_page_token
    assert pages == [["a"], ["b"], ["c"]]


@pytest.mark.infrastructure
@pytest.mark.parametrize("character", ["X", "%", "я", "🙂"])
async def test_long_errors_pass_through_nginx(served, character):
    request = start_request()
    request.labels.update({f"{n}{character * 200}": character * 300 for n in range(17)})
    with nginx(f"127.0.0.1:{served.port}") as proxy:
        async with grpc.aio.insecure_channel(proxy.address) as channel:
            refusal = await refused(saga_service_pb2_grpc.SagaServiceStub(channel).StartSaga(request))
    assert refusal.reason == "INVALID_REQUEST"
    assert refusal.paths[0] == "labels"
