"""An in-memory fake coordinator, served over real gRPC."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import grpc
from google.protobuf.message import Message
from google.rpc import code_pb2, error_details_pb2, status_pb2
from grpc_status import rpc_status

from amends._protocol.release import RELEASE
from amends.internal.v1alpha1.start_service_pb2_grpc import StartServiceServicer, add_StartServiceServicer_to_server
from amends.v1 import saga_pb2
from amends.v1 import saga_service_pb2 as api
from amends.v1.saga_service_pb2_grpc import SagaServiceServicer, add_SagaServiceServicer_to_server

Context = grpc.aio.ServicerContext[Any, Awaitable[Any]]


@dataclass(frozen=True, slots=True)
class ReceivedCall:
    method: str
    request: Message
    metadata: dict[str, str | bytes]
    time_left_s: float | None


@dataclass(slots=True)
class Refusal:
    code: grpc.StatusCode
    message: str = "no"
    details: list[Message] = field(default_factory=list[Message])


def error_info(reason: str, domain: str = "amends") -> Message:
    info: Message = error_details_pb2.ErrorInfo(reason=reason, domain=domain)
    return info


class FakeCoordinator(SagaServiceServicer):
    """Records requests and serves `sagas`. Each entry in `refusals` fails one request."""

    def __init__(self) -> None:
        self.received: list[ReceivedCall] = []
        self.sagas: dict[str, saga_pb2.Saga] = {}
        self.refusals: deque[Refusal] = deque()
        self.registered: set[str] = set()
        self.waiting = asyncio.Event()
        self.watching = 0
        self.release = RELEASE
        self._moved = asyncio.Condition()

    def methods(self) -> list[str]:
        return [each.method for each in self.received]

    async def end(self, saga: saga_pb2.Saga) -> None:
        """Store a new version of a saga and wake its waiters."""
        async with self._moved:
            self.sagas[saga.saga_id] = saga
            self._moved.notify_all()

    async def GetRelease(self, request, context):
        return api.GetReleaseResponse(release=self.release, payload_limit_bytes=1 << 20)

    async def RegisterSagaDefinition(
        self, request: api.RegisterSagaDefinitionRequest, context: Context
    ) -> api.RegisterSagaDefinitionResponse:
        await self._note("RegisterSagaDefinition", request, context)
        version = f"{len(request.definition.SerializeToString(deterministic=True)):016x}"
        self.registered.add(version)
        response = api.RegisterSagaDefinitionResponse()
        response.definition.version = version
        return response

    async def StartSaga(self, request: api.StartSagaRequest, context: Context) -> api.StartSagaResponse:
        await self._note("StartSaga", request, context)
        if request.definition_version not in self.registered:
            await refuse(context, Refusal(grpc.StatusCode.NOT_FOUND, details=[error_info("DEFINITION_NOT_FOUND")]))
        started = request.saga_id not in self.sagas
        saga = saga_pb2.Saga(saga_id=request.saga_id, state=saga_pb2.Saga.STATE_RUNNING)
        return api.StartSagaResponse(saga=self.sagas.setdefault(request.saga_id, saga), started=started)

    async def GetSaga(self, request: api.GetSagaRequest, context: Context) -> api.GetSagaResponse:
        await self._note("GetSaga", request, context)
        return api.GetSagaResponse(saga=self.sagas[request.saga_id])

    async def ListSagas(self, request: api.ListSagasRequest, context: Context) -> api.ListSagasResponse:
        await self._note("ListSagas", request, context)
        begin = int(request.page_token or 0)
        size = request.page_size or 100
        found = [saga for saga in self.sagas.values() if not request.states or saga.state in request.states]
        more = str(begin + size) if begin + size < len(found) else ""
        return api.ListSagasResponse(sagas=found[begin : begin + size], next_page_token=more)

    async def WaitSaga(self, request: api.WaitSagaRequest, context: Context) -> api.WaitSagaResponse:
        await self._note("WaitSaga", request, context)
        self.waiting.set()
        if request.saga_id not in self.sagas:
            await refuse(context, Refusal(grpc.StatusCode.NOT_FOUND, details=[error_info("SAGA_NOT_FOUND")]))

        try:
            async with asyncio.timeout(request.wait_timeout.ToTimedelta().total_seconds()), self._moved:
                await self._moved.wait_for(lambda: self.sagas[request.saga_id].state != saga_pb2.Saga.STATE_RUNNING)
        except TimeoutError:
            pass
        return api.WaitSagaResponse(saga=self.sagas[request.saga_id])

    async def WatchSaga(self, request: api.WatchSagaRequest, context: Any) -> AsyncGenerator[api.WatchSagaResponse]:
        await self._note("WatchSaga", request, context)
        if request.saga_id not in self.sagas:
            await refuse(context, Refusal(grpc.StatusCode.NOT_FOUND, details=[error_info("SAGA_NOT_FOUND")]))

        known = request.known_write_count
        self.watching += 1
        try:
            while True:
                async with self._moved:
                    while (saga := self.sagas[request.saga_id]).write_count == known:
                        await self._moved.wait()
                known = saga.write_count
                yield api.WatchSagaResponse(saga=saga)
                if saga.state == saga_pb2.Saga.STATE_COMMITTED:
                    return
        finally:
            self.watching -= 1

    async def AbortSaga(self, request: api.AbortSagaRequest, context: Context) -> api.AbortSagaResponse:
        await self._note("AbortSaga", request, context)
        self.sagas[request.saga_id].abort_requested = True
        return api.AbortSagaResponse(saga=self.sagas[request.saga_id])

    async def _note(self, method: str, request: Message, context: Context) -> None:
        metadata = dict(context.invocation_metadata() or ())
        self.received.append(ReceivedCall(method, request, metadata, context.time_remaining()))
        if self.refusals:
            await refuse(context, self.refusals.popleft())


async def refuse(context: Context, refusal: Refusal) -> None:
    status = status_pb2.Status(code=code_pb2.Code.Value(refusal.code.name), message=refusal.message)
    for detail in refusal.details:
        status.details.add().Pack(detail)
    await context.abort_with_status(rpc_status.to_status(status))


@asynccontextmanager
async def serving(
    coordinator: SagaServiceServicer,
    *,
    port: int = 0,
    start_service: StartServiceServicer | None = None,
    max_streams: int | None = None,
    interceptors: Sequence[grpc.aio.ServerInterceptor] = (),
    server_options: Sequence[tuple[str, int]] = (),
) -> AsyncGenerator[str]:
    options = [("grpc.max_concurrent_streams", max_streams)] if max_streams else []
    server = grpc.aio.server(options=[*options, *server_options], interceptors=interceptors)
    add_SagaServiceServicer_to_server(coordinator, server)
    if start_service is not None:
        add_StartServiceServicer_to_server(start_service, server)

    bound = server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    try:
        yield f"127.0.0.1:{bound}"
    finally:
        await server.stop(None)
