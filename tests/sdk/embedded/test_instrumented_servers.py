"""Every stream works under an interceptor that iterates over streaming handlers, as Sentry's does."""

from functools import partial

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest
from grpc_reflection.v1alpha.reflection_pb2_grpc import ServerReflectionStub

import amends
from amends import ParticipantServer, SagaNotFoundError
from amends._protocol.headers import CALL_STREAM
from amends._steps.servers.error_masking import behaviour_of, replace_behaviour
from amends.internal.v1alpha1.call_stream_service_pb2_grpc import CallStreamServiceStub
from amends.internal.v1alpha1.start_service_pb2_grpc import StartServiceStub
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import WatchSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from amends_coordinator.grpc_api.dependencies import ApiSettings
from amends_coordinator.grpc_api.server import ApiServer
from tests.sdk.embedded.shop import QUICK, SERVICES, Order, buy, stock
from tests.support.participant.registry import Registry, serving_registry


class Iterating(grpc.aio.ServerInterceptor):
    async def intercept_service(self, continuation, handler_call_details):
        handler = await continuation(handler_call_details)
        if handler is None or not handler.response_streaming:
            return handler

        async def iterate(request, context):
            async for response in behaviour_of(handler)(request, context):
                yield response

        return replace_behaviour(handler, iterate)


@pytest.fixture(autouse=True)
def instrumented(monkeypatch):
    def server(create, *, interceptors=(), **options):
        return create(interceptors=[Iterating(), *interceptors], **options)

    monkeypatch.setattr(grpc.aio, "server", partial(server, grpc.aio.server))


async def watched_health(channel):
    return (await HealthStub(channel).Watch(HealthCheckRequest()).read()).status


@pytest.mark.slow
@pytest.mark.parametrize("limits", [{}, {"max_requests_per_s": 1_000}], ids=["plain", "access control"])
async def test_streams_of_the_coordinator(url, limits):
    async with (
        amends.embedded(url, services=SERVICES, settings=QUICK | limits) as client,
        grpc.aio.insecure_channel(client.target) as channel,
    ):
        await client.start(buy, Order(), saga_id="s")
        assert [saga async for saga in client.watch("s")][-1].state == Saga.STATE_COMMITTED
        with pytest.raises(SagaNotFoundError):
            await anext(client.watch("missing"))
        assert (await StartServiceStub(channel).OpenStarts().read()).capacity
        assert await watched_health(channel) == HealthCheckResponse.SERVING

        listing = ServerReflectionStub(channel).ServerReflectionInfo([ServerReflectionRequest(list_services="")])
        assert (await listing.read()).list_services_response.service


async def test_streams_of_a_participant():
    async with serving_registry(Registry()) as port:
        server = ParticipantServer("stock", coordinator=f"127.0.0.1:{port}", stop_grace_s=0)
        server.add(stock)
        async with server, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
            assert await watched_health(channel) == HealthCheckResponse.SERVING
            calls = CallStreamServiceStub(channel).OpenCalls(metadata=[(CALL_STREAM, server.instance_id)])
            assert (await calls.read()).capacity


async def test_refused_stream_keeps_its_status():
    server = ApiServer(ApiSettings(ledger_name="default", payload_limit_bytes=1_000))
    port = server.bind()

    await server.attach(None)
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            for call in (
                SagaServiceStub(channel).WatchSaga(WatchSagaRequest()),
                StartServiceStub(channel).OpenStarts(),
            ):
                assert await call.code() is grpc.StatusCode.UNAVAILABLE
    finally:
        await server.stop(0)
