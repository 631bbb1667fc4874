"""A team's own service with the barrier, and its own interceptors, on each kind of server."""

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from types import SimpleNamespace

import grpc
from google.rpc import error_details_pb2, status_pb2

from amends import Announcer, ParticipantServer, StepInterceptor, SyncStepInterceptor, barrier, current_step
from amends._steps.refusals import OutcomeUnknownError
from tests.support.docs.pages import DOCS, named_files
from timeline.v1 import timeline_pb2 as pb
from timeline.v1.timeline_pb2_grpc import BarrierServiceServicer, add_BarrierServiceServicer_to_server

DECLINED = grpc.StatusCode.FAILED_PRECONDITION
_answered_keys = set()
GUIDE = {}
exec(named_files(DOCS / "guides" / "participants.md")["transactions.py"], GUIDE)  # noqa: S102 - our own docs


class SoldOutError(Exception):
    """The team's own exception, which an interceptor maps to a status code."""


def rich_status():
    details = status_pb2.Status(code=DECLINED.value[0], message="taken")
    details.details.add().Pack(error_details_pb2.ErrorInfo(reason="SEAT_TAKEN", metadata={"row": "A"}))
    trailers = (("grpc-status-details-bin", details.SerializeToString()),)
    return SimpleNamespace(code=DECLINED, details="taken", trailing_metadata=trailers)


class Seats(BarrierServiceServicer):
    """Behaves as the request's name directs."""

    def __init__(self, sessions):
        self.sessions = sessions
        self.runs = 0
        self.released = []

    def Do(self, request, context):
        with GUIDE["transaction"](self.sessions, context):
            self.runs += 1
            match request.name:
                case "sold out":
                    raise SoldOutError
                case "rich status":
                    context.abort_with_status(rich_status())
                case "abort":
                    current_step().abort_saga("fraud")
                case "never retry":
                    error = OutcomeUnknownError("the provider is still working")
                    error.forbids_retry = True
                    raise error
            return pb.DoResponse(effect_id="hold-1")

    def Undo(self, request, context):
        if request.name == "skips the barrier":
            return pb.UndoResponse()
        with GUIDE["transaction"](self.sessions, context):
            self.released.append(request.effect_id)
            return pb.UndoResponse()

    def Find(self, request, context):
        return barrier.lookup(self.sessions, pb.DoResponse)


@contextmanager
def request_id(context):
    try:
        yield
    finally:
        context.set_trailing_metadata((("x-request-id", "7"),))


@contextmanager
def lose_first_reply(context):
    yield
    metadata = dict(context.invocation_metadata())
    if metadata.get("amends-direction") == "action" and metadata["idempotency-key"] not in _answered_keys:
        _answered_keys.add(metadata["idempotency-key"])
        context.set_code(grpc.StatusCode.UNAVAILABLE)


@contextmanager
def map_errors(context):
    try:
        yield
    except SoldOutError:
        context.abort(DECLINED, "sold out")


@asynccontextmanager
async def map_errors_async(context):
    try:
        yield
    except SoldOutError:
        await context.abort(DECLINED, "sold out")


def wrap_handler(handler, around):
    """Run a unary handler inside the context manager `around(context)`."""
    if handler is None or handler.unary_unary is None:
        return handler

    def blocking(request, context):
        with around(context):
            return handler.unary_unary(request, context)

    async def asynchronous(request, context):
        manager = around(context)
        if isinstance(manager, AbstractAsyncContextManager):
            async with manager:
                return await handler.unary_unary(request, context)
        with manager:
            return await handler.unary_unary(request, context)

    behaviour = asynchronous if inspect.iscoroutinefunction(handler.unary_unary) else blocking
    return grpc.unary_unary_rpc_method_handler(behaviour, handler.request_deserializer, handler.response_serializer)


class SyncInterceptor(grpc.ServerInterceptor):
    def __init__(self, around):
        self.around = around

    def intercept_service(self, continuation, handler_call_details):
        return wrap_handler(continuation(handler_call_details), self.around)


class AsyncInterceptor(grpc.aio.ServerInterceptor):
    def __init__(self, around):
        self.around = around

    async def intercept_service(self, continuation, handler_call_details):
        return wrap_handler(await continuation(handler_call_details), self.around)


@asynccontextmanager
async def sync_server(seats, coordinator, before=(), after=()):
    interceptors = [*map(SyncInterceptor, before), SyncStepInterceptor("seats"), *map(SyncInterceptor, after)]
    with ThreadPoolExecutor(4) as threads:
        server = grpc.server(threads, interceptors=interceptors)
        address = _bind(server, seats)
        server.start()
        try:
            async with Announcer("seats", coordinator=coordinator, address=address, servicers=[seats], capacity=4):
                yield address
        finally:
            await asyncio.to_thread(server.stop(None).wait)


@asynccontextmanager
async def aio_server(seats, coordinator, before=(), after=()):
    interceptors = [*map(AsyncInterceptor, before), StepInterceptor("seats"), *map(AsyncInterceptor, after)]
    server = grpc.aio.server(interceptors=interceptors)
    address = _bind(server, seats)
    await server.start()
    try:
        async with Announcer("seats", coordinator=coordinator, address=address, servicers=[seats], capacity=4):
            yield address
    finally:
        await server.stop(None)


@asynccontextmanager
async def participant_server(seats, coordinator, before=()):
    server = ParticipantServer("seats", coordinator=coordinator, interceptors=[*map(AsyncInterceptor, before)])
    server.add(seats)
    async with server:
        yield server.address


def _bind(server, seats):
    add_BarrierServiceServicer_to_server(seats, server)
    return f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
