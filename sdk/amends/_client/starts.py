"""Batches concurrent saga starts onto one bidirectional stream.

A batch of one costs more than a unary call, so the stream opens only when starts overlap. No start waits for a batch to
fill: the next frame collects starts while the previous one is written. Each start returns the same response or
`AioRpcError` as `StartSaga` would.

A start uses a unary call if it is too large, has baggage or is a retry, the stream is full, or the server does not
support the frame version. A broken stream therefore never blocks a start.
"""

from __future__ import annotations

import asyncio
from collections import deque
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

import grpc
from google.protobuf.message import DecodeError
from google.rpc import status_pb2  # type: ignore[import-untyped]  # it ships no stubs

from amends.internal.v1alpha1 import start_service_pb2 as pb
from amends.internal.v1alpha1.start_service_pb2_grpc import StartServiceStub
from amends.v1.saga_service_pb2 import StartSagaRequest, StartSagaResponse

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

LARGEST_FRAME_BYTES = 2 << 20
"""The channel's message limits must be at least this, or batching is off."""
MESSAGE_LIMITS = ("grpc.max_receive_message_length", "grpc.max_send_message_length")
REOPEN_DELAY_S = 1.0
MAX_BATCH_COUNT = 256
MAX_BATCH_BYTES = 1 << 20
HANDSHAKE_TIMEOUT_S = 10.0
IDLE_TIMEOUT_S = 10.0

DETAILS = "grpc-status-details-bin"
_CODES: Mapping[int, grpc.StatusCode] = {code.value[0]: code for code in grpc.StatusCode}


class StartBatcher:
    """Sends each start on the stream or as a unary call.

    Attributes:
        min_in_flight: How many starts must be in flight before the next one is batched.
    """

    def __init__(self, channel: grpc.aio.Channel, *, enabled: bool) -> None:
        self._channel = channel
        self._enabled = enabled
        self._stream: StartStream | None = None
        self._in_flight = 0
        self._reopen_at_s = 0.0
        self.min_in_flight = 1

    @property
    def is_streaming(self) -> bool:
        return self._stream is not None and self._stream.is_open

    async def start(
        self,
        request: StartSagaRequest,
        *,
        timeout_s: float,
        trace: Mapping[str, str],
        unary: Callable[[], Awaitable[StartSagaResponse]],
    ) -> StartSagaResponse:
        """Make one attempt of a start. `unary` makes the fallback call."""
        self._in_flight += 1
        try:
            batch = self._enabled and self._in_flight > self.min_in_flight and "baggage" not in trace
            if batch and (stream := self.open()) is not None:
                data = request.SerializeToString()
                if stream.accepts(data):
                    response = await stream.start(data, timeout_s=timeout_s, trace=trace)
                    if response is not None:
                        return response
            return await unary()
        finally:
            self._in_flight -= 1

    def open(self) -> StartStream | None:
        """Return the stream if it is ready. Otherwise start opening it in the background."""
        if self._stream is None and asyncio.get_running_loop().time() >= self._reopen_at_s:
            self._stream = StartStream(StartServiceStub(self._channel), ended=self._ended)
        return self._stream if self.is_streaming else None

    async def close(self) -> None:
        self._enabled = False
        if self._stream is not None:
            await self._stream.close()

    def _ended(self, supported: bool) -> None:
        self._stream = None
        self._enabled = self._enabled and supported
        self._reopen_at_s = asyncio.get_running_loop().time() + REOPEN_DELAY_S


def allows_batching(options: Mapping[str, int]) -> bool:
    """Return whether the channel's message limits fit the largest frame. A negative limit means unlimited."""
    return not any(0 <= options.get(name, -1) < LARGEST_FRAME_BYTES for name in MESSAGE_LIMITS)


class PendingStart(NamedTuple):
    future: asyncio.Future[pb.End]
    deadline_s: float


class QueuedStart(NamedTuple):
    start_id: int
    request: bytes
    deadline_s: float
    trace: Mapping[str, str]


class StartStream:
    """One `OpenStarts` call. When it ends, `ended` receives whether the coordinator supports batching."""

    def __init__(self, stub: StartServiceStub, *, ended: Callable[[bool], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._ended = ended
        self._call = stub.OpenStarts()
        self._ids = count(1)
        self._capacity = 0
        self._waiting: dict[int, PendingStart] = {}
        self._outgoing: deque[QueuedStart] = deque()
        self._cancelled: list[int] = []
        self._wakeup = asyncio.Event()
        self._last_used_s = self._loop.time()
        self._closing = False
        self._idle: asyncio.TimerHandle | None = None
        self._expiry: asyncio.TimerHandle | None = None
        self._task = asyncio.create_task(self._run(), name="start stream")

    @property
    def is_open(self) -> bool:
        """Whether the handshake succeeded and the stream is not closing."""
        return self._capacity > 0

    def accepts(self, request: bytes) -> bool:
        """Return whether there is capacity. Cancelled starts count until they leave the send queue."""
        is_full = max(len(self._waiting), len(self._outgoing)) >= self._capacity
        return not is_full and len(request) <= MAX_BATCH_BYTES

    async def start(self, request: bytes, *, timeout_s: float, trace: Mapping[str, str]) -> StartSagaResponse | None:
        """Send one start. None means that the saga is durable, but the response must be fetched with a unary call."""
        start_id, future = next(self._ids), self._loop.create_future()
        self._last_used_s = self._loop.time()
        deadline_s = self._last_used_s + timeout_s
        self._waiting[start_id] = PendingStart(future, deadline_s)
        self._outgoing.append(QueuedStart(start_id, request, deadline_s, trace))
        self._wakeup.set()
        if self._expiry is None or deadline_s < self._expiry.when():
            self._expire_at(deadline_s)
        try:
            return _response(await future)
        finally:
            if self._waiting.pop(start_id, None) is not None:
                self._cancelled.append(start_id)
                self._wakeup.set()

    async def close(self) -> None:
        """End the stream. Pending starts raise `UsageError`, like calls on a closed channel."""
        self._fail(lambda: grpc.aio.UsageError("the channel is closed"))
        self._call.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        supported = True
        try:
            supported = await self._handshake()
            if supported:
                await self._exchange()
        except grpc.aio.AioRpcError as error:
            # gRPC also reports a proxy's HTTP 404 as UNIMPLEMENTED.
            supported = error.code() is not grpc.StatusCode.UNIMPLEMENTED or "status: 404" in str(error.details())
        except TimeoutError:
            pass
        finally:
            self._capacity = 0
            if self._expiry is not None:
                self._expiry.cancel()
            self._call.cancel()
            self._fail(lambda: _error(grpc.StatusCode.UNAVAILABLE, "the start stream ended"))  # retried as unary calls
            self._ended(supported)

    async def _handshake(self) -> bool:
        """Return whether the coordinator supports our frame version."""
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            hello = await self._call.read()
        if not isinstance(hello, pb.OpenStartsResponse):
            return True  # an early end does not mean that batching is unsupported
        self._capacity = hello.capacity if hello.frame_version == pb.FRAME_VERSION_1 else 0
        return self._capacity > 0

    async def _exchange(self) -> None:
        writing = asyncio.create_task(self._write(), name="write starts")
        self._close_if_idle()
        try:
            while isinstance(frame := await self._call.read(), pb.OpenStartsResponse):
                for end in frame.ends:
                    waiting = self._waiting.pop(end.start_id, None)
                    if waiting is not None and not waiting.future.done():
                        waiting.future.set_result(end)
        finally:
            if self._idle is not None:
                self._idle.cancel()
            writing.cancel()
            await asyncio.gather(writing, return_exceptions=True)

    async def _write(self) -> None:
        try:
            while True:
                self._wakeup.clear()
                while self._outgoing or self._cancelled:
                    await self._call.write(self._frame())
                if self._closing:
                    await self._call.done_writing()
                    return
                await self._wakeup.wait()
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            return  # the reader reports why the stream ended
        except BaseException:
            self._call.cancel()  # the stream is useless without its writer
            raise

    def _frame(self) -> pb.OpenStartsRequest:
        frame = pb.OpenStartsRequest(cancelled_start_ids=self._cancelled)
        self._cancelled.clear()
        now_s, size = self._loop.time(), 0
        while self._outgoing and len(frame.starts) < MAX_BATCH_COUNT:
            start = self._outgoing[0]
            size += len(start.request)
            if size > MAX_BATCH_BYTES:
                break
            self._outgoing.popleft()
            if start.start_id in self._waiting:
                frame.starts.add(
                    start_id=start.start_id,
                    request=start.request,
                    timeout_ms=max(1, int((start.deadline_s - now_s) * 1_000)),
                    **start.trace,
                )
        return frame

    def _close_if_idle(self) -> None:
        left_s = self._last_used_s + IDLE_TIMEOUT_S - self._loop.time()
        if self._waiting or left_s > 0:
            self._idle = self._loop.call_later(IDLE_TIMEOUT_S, self._close_if_idle)
            return
        self._capacity, self._closing = 0, True
        self._wakeup.set()

    def _fail(self, error: Callable[[], Exception]) -> None:
        waiting, self._waiting = self._waiting, {}
        for future, _ in waiting.values():
            if not future.done():
                future.set_exception(error())

    def _expire_at(self, deadline_s: float) -> None:
        """Set the shared timer to the earliest deadline. Most starts finish long before theirs."""
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry = self._loop.call_at(deadline_s, self._expire, deadline_s)

    def _expire(self, due_s: float) -> None:
        self._expiry = None
        due_s = max(due_s, self._loop.time())
        for future, deadline_s in self._waiting.values():
            if deadline_s <= due_s and not future.done():
                future.set_exception(_error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"))
        later_s = [deadline_s for _, deadline_s in self._waiting.values() if deadline_s > due_s]
        if later_s:
            self._expire_at(min(later_s))


def _response(end: pb.End) -> StartSagaResponse | None:
    if end.status:
        status = status_pb2.Status.FromString(end.status)
        raise _error(_CODES.get(status.code, grpc.StatusCode.UNKNOWN), status.message, details=end.status)
    if not end.response:
        return None
    try:
        return StartSagaResponse.FromString(end.response)
    except DecodeError as error:
        raise _error(grpc.StatusCode.INTERNAL, f"cannot parse the response: {error}") from error


def _error(code: grpc.StatusCode, message: str, *, details: bytes = b"") -> grpc.aio.AioRpcError:
    trailing = grpc.aio.Metadata((DETAILS, details)) if details else grpc.aio.Metadata()
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailing, details=message)
