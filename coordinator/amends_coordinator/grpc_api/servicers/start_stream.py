"""`amends.internal.v1alpha1.StartService`: batched `StartSaga` calls on one stream.

Each start has the validation, errors, deadline and cancellation of a unary call. Memory is bounded in both directions:
reading pauses while a client exceeds its capacity, and responses beyond `UNREAD_BYTES` are replaced by a marker that
makes the client repeat the call.

A stream ends when the client disconnects, or when all responses are sent after a half-close or during shutdown.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, NamedTuple

import grpc

from amends._batching import CAPACITY, FRAME_BYTES, ServerStream
from amends.internal.v1alpha1 import start_service_pb2 as pb
from amends.v1.saga_service_pb2 import StartSagaRequest
from amends_coordinator.auth.caller import current_caller
from amends_coordinator.definitions.errors import Violation
from amends_coordinator.grpc_api.handlers import parse_request
from amends_coordinator.grpc_api.trace_context import trace_context
from amends_coordinator.grpc_api.validation import InvalidRequestError

if TYPE_CHECKING:
    from amends_coordinator.grpc_api.handlers import Context, RequestBoundary
    from amends_coordinator.grpc_api.servicers.starting import StartHandler
    from amends_coordinator.grpc_api.trace_context import TraceContext

SERVICE = pb.DESCRIPTOR.services_by_name["StartService"].full_name
OPEN_STARTS = "OpenStarts"
START_SAGA = "amends.v1.SagaService/StartSaga"  # the metric label of refused starts

UNREAD_BYTES = 16 << 20
YIELD_EVERY = 32  # starts accepted before other tasks get to run


class StartStreams:
    """Serves the streams of all clients."""

    def __init__(self, starts: StartHandler, boundary: RequestBoundary, *, capacity: int = CAPACITY) -> None:
        self._starts = starts
        self._boundary = boundary
        self._capacity = capacity

    def handler(self) -> grpc.GenericRpcHandler:
        handle: Any = self._open  # Any: the stubs know handlers of the synchronous server only
        opened: grpc.RpcMethodHandler[bytes, bytes] = grpc.stream_stream_rpc_method_handler(handle)
        return grpc.method_handlers_generic_handler(SERVICE, {OPEN_STARTS: opened})

    async def _open(self, _: object, context: Context) -> None:
        stream = _Stream(context, self._starts, self._boundary, capacity=self._capacity)
        try:
            self._boundary.tracker.require_open()
            await stream.run()
        except grpc.aio.AbortError:
            raise
        except Exception as error:  # noqa: BLE001 - every error must become a status with a reason
            await self._boundary.refuse(context, error, method=f"{SERVICE}/{OPEN_STARTS}")


class _Result(NamedTuple):
    """An unsent result. With neither response nor status, the client must repeat the start as a unary call."""

    start_id: int
    response: bytes = b""
    status: bytes = b""


class _Stream(ServerStream[_Result]):
    """One client's stream."""

    def __init__(self, context: Context, starts: StartHandler, boundary: RequestBoundary, *, capacity: int) -> None:
        super().__init__(context, capacity=capacity)
        self._starts = starts
        self._boundary = boundary

    async def run(self) -> None:
        """Send the handshake, then exchange frames. Raises `InvalidRequestError` for a malformed frame."""
        hello = pb.OpenStartsResponse(frame_version=pb.FRAME_VERSION_1, capacity=self._capacity)
        await self._serve(hello.SerializeToString(), self._boundary.tracker.closed)

    async def _receive(self, data: bytes) -> None:
        frame = parse_request(pb.OpenStartsRequest, data)
        for start_id in frame.cancelled_start_ids:
            self._cancel(start_id)
        for number, message in enumerate(frame.starts, 1):
            await self._wait_for_capacity()  # a frame may exceed the advertised capacity
            self._accept(message)
            if number % YIELD_EVERY == 0:
                await asyncio.sleep(0)

    def _accept(self, message: pb.Start) -> None:
        start_id = message.start_id
        if start_id in self._in_flight or message.timeout_ms < 1:
            fault = f"start {start_id} is already in flight or has no timeout; send a new id and a timeout"
            raise InvalidRequestError((Violation("starts", fault),))
        # The fields are copied, because a reference to one would keep the whole frame in memory.
        trace = trace_context((("traceparent", message.traceparent), ("tracestate", message.tracestate)))
        work = self._run_start(start_id, message.request, trace)
        self._spawn(start_id, work, self._loop.time() + message.timeout_ms / 1_000, "start saga")

    async def _run_start(self, start_id: int, data: bytes, trace: TraceContext) -> None:
        """Handle one start. Cancellation drops the response but does not stop a saga that is being stored."""
        try:
            current_caller.get().usage.count_request()
            self._boundary.tracker.enter()
            try:
                response = await self._starts.start(parse_request(StartSagaRequest, data), trace)
                self._respond(start_id, response.SerializeToString())
            finally:
                self._boundary.tracker.leave()
        except Exception as error:  # noqa: BLE001 - every error must become a status with a reason
            self._refuse(start_id, error)
        finally:
            self._finish(start_id)

    def _respond(self, start_id: int, response: bytes) -> None:
        if len(response) > FRAME_BYTES or self._results.size_bytes + len(response) > UNREAD_BYTES:
            response = b""
        self._put(_Result(start_id, response), len(response))

    def _refuse(self, start_id: int, error: Exception) -> None:
        status = self._boundary.refusal(error, method=START_SAGA).SerializeToString()
        self._put(_Result(start_id, status=status), len(status))

    def _encode(self, results: list[_Result]) -> bytes:
        frame = pb.OpenStartsResponse()
        add = frame.ends.add
        for start_id, response, status in results:
            add(start_id=start_id, response=response, status=status)
        return frame.SerializeToString()
