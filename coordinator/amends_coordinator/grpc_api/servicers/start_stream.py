"""`amends.internal.v1alpha1.StartService`: batched `StartSaga` calls on one stream.

Each start has the validation, errors, deadline and cancellation of a unary call. Memory is bounded in both directions:
reading pauses while a client exceeds its capacity, and responses beyond `UNREAD_BYTES` are replaced by a marker that
makes the client repeat the call.

A stream ends when the client disconnects, or when all responses are sent after a half-close or during shutdown.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Any, NamedTuple

import grpc

from amends.internal.v1alpha1 import start_service_pb2 as pb
from amends.v1.saga_service_pb2 import StartSagaRequest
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

CAPACITY = 1_024  # starts in flight per stream
FRAME_COUNT = 256  # responses per frame
FRAME_BYTES = 1 << 20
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

    @property
    def size(self) -> int:
        return len(self.response) + len(self.status)


class _Stream:
    """One client's stream."""

    def __init__(self, context: Context, starts: StartHandler, boundary: RequestBoundary, *, capacity: int) -> None:
        self._context = context
        self._starts = starts
        self._boundary = boundary
        self._capacity = capacity
        self._in_flight: dict[int, asyncio.Task[None]] = {}
        self._results: deque[_Result] = deque()
        self._unread_bytes = 0
        self._changed = asyncio.Event()
        self._capacity_freed = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    async def run(self) -> None:
        """Send the handshake, then exchange frames. Raises `InvalidRequestError` for a malformed frame."""
        hello = pb.OpenStartsResponse(frame_version=pb.FRAME_VERSION_1, capacity=self._capacity)
        await self._context.write(hello.SerializeToString())
        reading = asyncio.create_task(self._read(), name="read starts")
        closing = asyncio.create_task(self._boundary.tracker.closed.wait(), name="wait for shutdown")
        for task in (reading, closing):
            task.add_done_callback(lambda _: self._changed.set())
        try:
            while self._results or self._in_flight or not (reading.done() or closing.done()):
                if reading.done() and reading.exception() is not None:
                    break
                if self._results:
                    await self._context.write(self._frame())
                else:
                    self._changed.clear()
                    await self._changed.wait()
            if reading.done():
                await reading
        finally:
            reading.cancel()
            closing.cancel()
            starts = tuple(self._in_flight.values())
            for start in starts:
                start.cancel()
            await asyncio.gather(reading, closing, *starts, return_exceptions=True)

    async def _read(self) -> None:
        while True:
            await self._wait_for_capacity()
            data = await self._context.read()
            if data is grpc.aio.EOF:
                return
            frame = parse_request(pb.OpenStartsRequest, data)
            for start_id in frame.cancelled_start_ids:
                start = self._in_flight.get(start_id)
                if start is not None:
                    start.cancel()
                    self._forget(start_id, start)  # a task cancelled before it runs never reaches its `finally`
            for number, message in enumerate(frame.starts, 1):
                await self._wait_for_capacity()  # a frame may exceed the advertised capacity
                self._accept(message)
                if number % YIELD_EVERY == 0:
                    await asyncio.sleep(0)

    async def _wait_for_capacity(self) -> None:
        while len(self._in_flight) + len(self._results) > self._capacity:
            self._capacity_freed.clear()
            await self._capacity_freed.wait()

    def _accept(self, message: pb.Start) -> None:
        start_id = message.start_id
        if start_id in self._in_flight or message.timeout_ms < 1:
            fault = f"start {start_id} is already in flight or has no timeout; send a new id and a timeout"
            raise InvalidRequestError((Violation("starts", fault),))
        # The fields are copied, because a reference to one would keep the whole frame in memory.
        trace = trace_context((("traceparent", message.traceparent), ("tracestate", message.tracestate)))
        work = self._run_start(start_id, message.request, message.timeout_ms / 1_000, trace)
        self._in_flight[start_id] = self._loop.create_task(work, name="start saga")

    async def _run_start(self, start_id: int, data: bytes, timeout_s: float, trace: TraceContext) -> None:
        """Handle one start. Cancellation drops the response but does not stop a saga that is being stored."""
        task = self._in_flight[start_id]
        timer = self._loop.call_later(timeout_s, task.cancel)
        try:
            self._boundary.tracker.enter()
            try:
                response = await self._starts.start(parse_request(StartSagaRequest, data), trace)
                self._respond(start_id, response.SerializeToString())
            finally:
                self._boundary.tracker.leave()
        except Exception as error:  # noqa: BLE001 - every error must become a status with a reason
            self._refuse(start_id, error)
        finally:
            timer.cancel()
            self._forget(start_id, task)

    def _forget(self, start_id: int, start: asyncio.Task[None]) -> None:
        if self._in_flight.get(start_id) is start:  # after a cancellation, the id may belong to a new start
            del self._in_flight[start_id]
        self._capacity_freed.set()
        self._changed.set()

    def _respond(self, start_id: int, response: bytes) -> None:
        fits = len(response) <= FRAME_BYTES and self._unread_bytes + len(response) <= UNREAD_BYTES
        self._put(_Result(start_id, response=response) if fits else _Result(start_id))

    def _refuse(self, start_id: int, error: Exception) -> None:
        status = self._boundary.refusal(error, method=START_SAGA).SerializeToString()
        self._put(_Result(start_id, status=status))

    def _put(self, result: _Result) -> None:
        self._results.append(result)
        self._unread_bytes += result.size
        self._changed.set()

    def _frame(self) -> bytes:
        """Take as many pending results as fit in a frame."""
        frame = pb.OpenStartsResponse()
        size = 0
        while self._results and len(frame.ends) < FRAME_COUNT and size + self._results[0].size <= FRAME_BYTES:
            result = self._results.popleft()
            size += result.size
            frame.ends.add(start_id=result.start_id, response=result.response, status=result.status)
        self._unread_bytes -= size
        self._capacity_freed.set()
        return frame.SerializeToString()
