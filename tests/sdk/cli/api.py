"""A fake coordinator API for CLI tests, served over real gRPC."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from typing import Self

import grpc
from google.protobuf.any_pb2 import Any
from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.message import Message
from google.rpc.error_details_pb2 import BadRequest, ErrorInfo
from google.rpc.status_pb2 import Status

from amends._protocol.release import RELEASE
from amends.v1.operator_service_pb2 import (
    ListDeadLettersRequest,
    ListDeadLettersResponse,
    ResolveDeadLetterRequest,
    ResolveDeadLetterResponse,
    RetryDeadLetterRequest,
    RetryDeadLetterResponse,
    RetrySagaRequest,
    RetrySagaResponse,
    TerminateSagaRequest,
    TerminateSagaResponse,
)
from amends.v1.saga_definition_pb2 import SagaDefinition
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import (
    AbortSagaRequest,
    AbortSagaResponse,
    GetReleaseResponse,
    GetSagaDefinitionRequest,
    GetSagaDefinitionResponse,
    GetSagaRequest,
    GetSagaResponse,
    ListSagasRequest,
    ListSagasResponse,
    StartSagaRequest,
    StartSagaResponse,
    WaitSagaRequest,
    WaitSagaResponse,
    WatchSagaRequest,
    WatchSagaResponse,
)
from shop.orders.v1.orders_pb2 import DESCRIPTOR, OrderPlaced, PlaceOrder


class SagaApi:
    """Serves the sagas and definitions that a test adds, and records requests.

    `changes` holds the messages of a watch, where None breaks the stream. The stream of a saga in `stays_open` does not
    end. `refusals` maps a method name to a hook that can abort the call.
    """

    def __init__(self) -> None:
        self.definitions = {"order": order_definition()}
        self.sagas: dict[str, Saga] = {}
        self.started: list[StartSagaRequest] = []
        self.changes: dict[str, list[Saga | None]] = {}
        self.stays_open: set[str] = set()
        self.watched: list[WatchSagaRequest] = []
        self.listed: list[ListSagasRequest] = []
        self.dead_letters = ListDeadLettersResponse()
        self.operator_requests: list[Message] = []
        self.refusals: dict[str, Callable[[grpc.ServicerContext], None]] = {}
        self.waits_before_end = 0
        self.page_size = 1_000
        self._threads = ThreadPoolExecutor(2)
        self._server = grpc.server(self._threads)
        self._server.add_generic_rpc_handlers(
            [
                grpc.method_handlers_generic_handler(
                    "amends.v1.SagaService",
                    {
                        "GetSagaDefinition": self._method(self._definition, GetSagaDefinitionRequest),
                        "StartSaga": self._method(self._start, StartSagaRequest),
                        "GetSaga": self._method(self._get, GetSagaRequest),
                        "WaitSaga": self._method(self._wait, WaitSagaRequest),
                        "ListSagas": self._method(self._list, ListSagasRequest),
                        "WatchSaga": self._stream(),
                        "AbortSaga": self._method(self._abort, AbortSagaRequest),
                        "GetRelease": grpc.unary_unary_rpc_method_handler(
                            lambda *_: GetReleaseResponse(
                                release=RELEASE, payload_limit_bytes=1 << 20
                            ).SerializeToString()
                        ),
                    },
                ),
                grpc.method_handlers_generic_handler(
                    "amends.v1.OperatorService",
                    {
                        "ListDeadLetters": self._method(self._letters, ListDeadLettersRequest),
                        "RetryDeadLetter": self._method(self._retry, RetryDeadLetterRequest),
                        "ResolveDeadLetter": self._method(self._resolve, ResolveDeadLetterRequest),
                        "RetrySaga": self._method(self._retry_saga, RetrySagaRequest),
                        "TerminateSaga": self._method(self._terminate, TerminateSagaRequest),
                    },
                ),
            ]
        )
        self.address = f"localhost:{self._server.add_insecure_port('127.0.0.1:0')}"

    def __enter__(self) -> Self:
        self._server.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.stop(None).wait()
        self._threads.shutdown()

    def _method[Request: Message, Response: Message](
        self, answer: Callable[[Request, grpc.ServicerContext], Response], request: type[Request]
    ) -> grpc.RpcMethodHandler[Request, Response]:
        def guarded(received: Request, context: grpc.ServicerContext) -> Response:
            name = request.DESCRIPTOR.name.removesuffix("Request")
            if name in self.refusals:
                self.refusals[name](context)
            return answer(received, context)

        return grpc.unary_unary_rpc_method_handler(
            guarded, request_deserializer=request.FromString, response_serializer=lambda made: made.SerializeToString()
        )

    def _definition(
        self, request: GetSagaDefinitionRequest, context: grpc.ServicerContext
    ) -> GetSagaDefinitionResponse:
        if request.name not in self.definitions:
            refuse(context, grpc.StatusCode.NOT_FOUND, "DEFINITION_NOT_FOUND", f"no definition named {request.name}")
        return GetSagaDefinitionResponse(definition=self.definitions[request.name])

    def _start(self, request: StartSagaRequest, _: grpc.ServicerContext) -> StartSagaResponse:
        self.started.append(request)
        saga_id = request.saga_id or "01890a5d-ac96-774b-bcce-b302099a8057"
        begun = saga_id not in self.sagas
        if begun:
            self.sagas[saga_id] = Saga(saga_id=saga_id, definition_name="order", state=Saga.STATE_RUNNING)
        return StartSagaResponse(saga=self.sagas[saga_id], started=begun)

    def _get(self, request: GetSagaRequest, context: grpc.ServicerContext) -> GetSagaResponse:
        if request.saga_id not in self.sagas:
            refuse(context, grpc.StatusCode.NOT_FOUND, "SAGA_NOT_FOUND", f"no saga has the id {request.saga_id}")
        return GetSagaResponse(saga=self.sagas[request.saga_id])

    def _wait(self, request: WaitSagaRequest, _: grpc.ServicerContext) -> WaitSagaResponse:
        saga = Saga()
        saga.CopyFrom(self.sagas[request.saga_id])
        if self.waits_before_end:
            self.waits_before_end -= 1
            saga.state = Saga.STATE_RUNNING
        return WaitSagaResponse(saga=saga)

    def _list(self, request: ListSagasRequest, _: grpc.ServicerContext) -> ListSagasResponse:
        self.listed.append(request)
        begin = int(request.page_token or 0)
        end = begin + min(request.page_size, self.page_size)
        chosen = [saga for saga in self.sagas.values() if not request.states or saga.state in request.states]
        return ListSagasResponse(sagas=chosen[begin:end], next_page_token=str(end) if end < len(chosen) else "")

    def _stream(self) -> grpc.RpcMethodHandler[WatchSagaRequest, WatchSagaResponse]:
        def answer(request: WatchSagaRequest, context: grpc.ServicerContext) -> Iterator[WatchSagaResponse]:
            self.watched.append(request)
            if "WatchSaga" in self.refusals:
                self.refusals.pop("WatchSaga")(context)
            for change in self.changes.get(request.saga_id, []):
                if change is None:
                    self.changes[request.saga_id] = self.changes[request.saga_id][1:]
                    context.abort(grpc.StatusCode.UNAVAILABLE, "connection reset")
                yield WatchSagaResponse(saga=change)
                self.changes[request.saga_id] = self.changes[request.saga_id][1:]
            if request.saga_id in self.stays_open:
                left = Event()
                if context.add_callback(left.set):
                    left.wait()

        return grpc.unary_stream_rpc_method_handler(
            answer,
            request_deserializer=WatchSagaRequest.FromString,
            response_serializer=lambda made: made.SerializeToString(),
        )

    def _letters(self, request: ListDeadLettersRequest, _: grpc.ServicerContext) -> ListDeadLettersResponse:
        self.operator_requests.append(request)
        return self.dead_letters

    def _abort(self, request: AbortSagaRequest, _: grpc.ServicerContext) -> AbortSagaResponse:
        return AbortSagaResponse(saga=self._done(request, request.saga_id))

    def _retry(self, request: RetryDeadLetterRequest, _: grpc.ServicerContext) -> RetryDeadLetterResponse:
        return RetryDeadLetterResponse(saga=self._done(request, request.dead_letter_id.partition("/")[0]))

    def _resolve(self, request: ResolveDeadLetterRequest, _: grpc.ServicerContext) -> ResolveDeadLetterResponse:
        return ResolveDeadLetterResponse(saga=self._done(request, request.dead_letter_id.partition("/")[0]))

    def _retry_saga(self, request: RetrySagaRequest, _: grpc.ServicerContext) -> RetrySagaResponse:
        return RetrySagaResponse(saga=self._done(request, request.saga_id))

    def _terminate(self, request: TerminateSagaRequest, _: grpc.ServicerContext) -> TerminateSagaResponse:
        return TerminateSagaResponse(saga=self._done(request, request.saga_id))

    def _done(self, request: Message, saga_id: str) -> Saga:
        self.operator_requests.append(request)
        return self.sagas[saga_id]


def refuse(
    context: grpc.ServicerContext,
    code: grpc.StatusCode,
    reason: str,
    message: str,
    fields: dict[str, str] | None = None,
) -> None:
    status = Status(code=code.value[0], message=message)
    details: list[Message] = [ErrorInfo(reason=reason, domain="amends")]
    if fields:
        faults = [BadRequest.FieldViolation(field=name, description=text) for name, text in fields.items()]
        details.append(BadRequest(field_violations=faults))
    for detail in details:
        packed = Any()
        packed.Pack(detail)
        status.details.append(packed)
    context.set_trailing_metadata((("grpc-status-details-bin", status.SerializeToString()),))
    context.abort(code, message)


def order_definition() -> SagaDefinition:
    """A definition whose descriptor files precede their dependencies."""
    return SagaDefinition(
        name="order",
        version="0123456789abcdef",
        input_type=PlaceOrder.DESCRIPTOR.full_name,
        output_type=OrderPlaced.DESCRIPTOR.full_name,
        descriptors=FileDescriptorSet(file=_files(DESCRIPTOR)),
    )


def _files(file: FileDescriptor) -> list[FileDescriptorProto]:
    made = FileDescriptorProto()
    file.CopyToProto(made)
    return [made, *(each for imported in file.dependencies for each in _files(imported))]
