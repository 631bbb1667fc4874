"""Batches concurrent saga starts onto one bidirectional stream.

A batch of one costs more than a unary call, so the stream opens only when starts overlap. No start waits for a batch to
fill: the next frame collects starts while the previous one is written. Each start returns the same response or
`AioRpcError` as `StartSaga` would.

A start uses a unary call if it is too large, has baggage or is a retry, the stream is full or silent, or the server
does not support the frame version. A broken or frozen stream therefore never blocks a start.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, TypeAlias

import grpc
from google.protobuf.message import DecodeError
from google.rpc import status_pb2  # type: ignore[import-untyped]  # it ships no stubs

from amends._batching import SILENCE_S, STATUS_CODES, ClientStream, StreamEndedError
from amends.internal.v1alpha1 import start_service_pb2 as pb
from amends.internal.v1alpha1.start_service_pb2_grpc import StartServiceStub
from amends.v1.saga_service_pb2 import StartSagaRequest, StartSagaResponse

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

LARGEST_FRAME_BYTES = 2 << 20
"""The channel's message limits must be at least this, or batching is off."""
MESSAGE_LIMITS = ("grpc.max_receive_message_length", "grpc.max_send_message_length")
REOPEN_DELAY_S = 1.0
MAX_STREAMS = 8
"""A full stream stays open until its last result arrives, and each counts against the coordinator's limit."""
START_OVERHEAD_BYTES = 48  # an upper bound for a start's framing and its cancellation
DETAILS = "grpc-status-details-bin"


class StartBatcher:
    """Sends each start on the stream or as a unary call.

    Attributes:
        min_in_flight: How many starts must be in flight before the next one is batched.
    """

    def __init__(self, channel: grpc.aio.Channel, *, enabled: bool) -> None:
        self._channel = channel
        self._enabled = enabled
        self._stream: StartStream | None = None
        self._next: StartStream | None = None
        self._streams: set[StartStream] = set()
        self._in_flight = 0
        self._reopen_at_s = 0.0
        self.min_in_flight = 1

    @property
    def is_streaming(self) -> bool:
        return any(stream is not None and stream.is_open for stream in (self._stream, self._next))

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
                if stream.accepts(data, trace):
                    response = await stream.start(data, timeout_s=timeout_s, trace=trace)
                    if response is not None:
                        return response
            return await unary()
        finally:
            self._in_flight -= 1

    def open(self) -> StartStream | None:
        """Return the stream if it is ready. Open the first one, or a successor, in the background."""
        if self._next is not None and self._next.is_open:
            if self._stream is not None:
                self._stream.drain()
            self._stream, self._next = self._next, None
        is_needed = self._next is None and (self._stream is None or self._stream.is_half_full)
        if is_needed and len(self._streams) < MAX_STREAMS and asyncio.get_running_loop().time() >= self._reopen_at_s:
            self._next = StartStream(StartServiceStub(self._channel), ended=self._ended)
            self._streams.add(self._next)
        return self._stream if self.is_streaming else None

    async def close(self) -> None:
        self._enabled = False
        await asyncio.gather(*(stream.close() for stream in self._streams))

    def _ended(self, stream: StartStream) -> None:
        self._streams.discard(stream)
        self._enabled = self._enabled and stream.supported
        if stream in (self._stream, self._next):
            self._reopen_at_s = asyncio.get_running_loop().time() + REOPEN_DELAY_S
        if stream is self._stream:
            self._stream = None
        if stream is self._next:
            self._next = None


def allows_batching(options: Mapping[str, int]) -> bool:
    """Return whether the channel's message limits fit the largest frame. A negative limit means unlimited."""
    return not any(0 <= options.get(name, -1) < LARGEST_FRAME_BYTES for name in MESSAGE_LIMITS)


_Start: TypeAlias = "tuple[bytes, Mapping[str, str]]"  # the request and its trace headers


class StartStream(ClientStream[_Start, pb.End, pb.OpenStartsResponse]):
    """One `OpenStarts` call. It calls `ended` when it ends."""

    def __init__(self, stub: StartServiceStub, *, ended: Callable[[StartStream], None]) -> None:
        super().__init__(stub.OpenStarts(), name="start stream")
        self._on_end, self._closed = ended, False
        self._asked_s = 0.0  # when the first start after the last received frame was sent

    def accepts(self, request: bytes, trace: Mapping[str, str]) -> bool:
        """Behind a load balancer, unary calls can reach another coordinator while this stream's is frozen."""
        is_silent = self.received_s < self._asked_s < self._loop.time() - SILENCE_S
        return not is_silent and self.has_room(_size_bytes(request, trace))

    async def start(self, request: bytes, *, timeout_s: float, trace: Mapping[str, str]) -> StartSagaResponse | None:
        """Send one start. None means that the saga is durable, but the response must be fetched with a unary call."""
        if self._asked_s <= self.received_s:
            self._asked_s = self._loop.time()
        try:
            return _response(await self.submit((request, trace), _size_bytes(request, trace), timeout_s))
        except TimeoutError:
            raise _error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded") from None
        except StreamEndedError:
            if self._closed:
                raise grpc.aio.UsageError("the channel is closed") from None
            raise _error(grpc.StatusCode.UNAVAILABLE, "the start stream ended") from None  # retried as a unary call

    async def close(self) -> None:
        """End the stream. Pending starts raise `UsageError`, like calls on a closed channel."""
        self._closed = True
        await super().close()

    def _capacity_in(self, hello: pb.OpenStartsResponse) -> int:
        return hello.capacity if hello.frame_version == pb.FRAME_VERSION_1 else 0

    def _encode(self, requests: list[tuple[int, float, _Start]], cancelled: list[int], now_s: float) -> object:
        frame = pb.OpenStartsRequest(cancelled_start_ids=cancelled)
        add = frame.starts.add
        for start_id, deadline_s, (request, trace) in requests:
            add(start_id=start_id, request=request, timeout_ms=max(1, int((deadline_s - now_s) * 1_000)), **trace)
        return frame

    def _receive(self, frame: pb.OpenStartsResponse) -> None:
        for end in frame.ends:
            self._resolve(end.start_id, end)

    def _ended(self) -> None:
        self._on_end(self)


def _size_bytes(request: bytes, trace: Mapping[str, str]) -> int:
    return len(request) + sum(map(len, trace.values())) + START_OVERHEAD_BYTES


def _response(end: pb.End) -> StartSagaResponse | None:
    if end.status:
        status = status_pb2.Status.FromString(end.status)
        raise _error(STATUS_CODES.get(status.code, grpc.StatusCode.UNKNOWN), status.message, details=end.status)
    if not end.response:
        return None
    try:
        return StartSagaResponse.FromString(end.response)
    except DecodeError as error:
        raise _error(grpc.StatusCode.INTERNAL, f"cannot parse the response: {error}") from error


def _error(code: grpc.StatusCode, message: str, *, details: bytes = b"") -> grpc.aio.AioRpcError:
    trailing = grpc.aio.Metadata((DETAILS, details)) if details else grpc.aio.Metadata()
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailing, details=message)
