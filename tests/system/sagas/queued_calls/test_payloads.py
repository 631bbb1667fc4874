"""The request of a call that waits for its first slot."""

import asyncio
from dataclasses import dataclass

import pytest

from amends import ParticipantServer, Saga, Service
from amends.v1.saga_service_pb2 import GetSagaPayloadRequest
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.operator_client import OperatorClient

pytestmark = pytest.mark.asyncio


@dataclass
class Letter:
    text: str


async def test_the_request_of_a_queued_call_can_be_fetched(tmp_path):
    service = Service("queued.Post", barrier=False)
    release = asyncio.Event()

    @service.step
    async def send(letter: Letter) -> None:
        await release.wait()

    def queued(saga):
        return [call for call in saga.intents if call.waits_for and not call.attempt_count]

    post = Saga("post", input=Letter)
    for name in ("first", "second"):
        post.read_only(name, send(post.input), after=[])

    async with in_process_coordinator(tmp_path) as node:
        server = ParticipantServer("post", coordinator=node.address, capacity=1)
        server.add(service)
        async with server:
            await server.announced()
            await node.client.start(post, Letter("hello"), saga_id="s")
            call = queued(await OperatorClient(node).once(queued))[0]
            request = GetSagaPayloadRequest(saga_id="s", name=f"{call.step}/action/request")
            response = await node.sagas.GetSagaPayload(request)
            release.set()

    assert response.payload == call.request
