"""Batches concurrent saga starts onto one bidirectional stream.

A batch of one costs more than a unary call, so the stream opens only when starts overlap. No start waits for a batch to
fill: the next frame collects starts while the previous one is written. Each start returns the same response or
`AioRpcError` as `StartSaga` would.

A start uses a unary call if it is too large, has baggage or is a retry, the stream is full, or the server does not
support the frame version. A broken stream therefore never blocks a start.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, TypeAlias

import grpc
from google.protobuf.message import DecodeError
from google.rpc import status_pb2  # type: ignore[import-untyped]  # it ships no stubs

from amends._batching import FRAME_BYTES, STATUS_CODES, ClientStream, StreamEndedError
from amends.internal.v1alpha1 import start_service_pb2 as pb
from amends.internal.v1alpha1.start_service_pb2_grpc import StartServiceStub
from amends.v1.saga_service_pb2 import StartSagaRequest, StartSagaResponse

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

LARGEST_FRAME_BYTES = 2 << 20
"""The channel's message limits must be at least this, or batching is off."""
MESSAGE_LIMITS = ("grpc.max_receive_message_length", "grpc.max_send_message_length")
REOPEN_DELAY_S = 1.0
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


_Start: TypeAlias = "tuple[bytes, Mapping[str, str]]"  # the request and its trace headers


class StartStream(ClientStream[_Start, pb.End, pb.OpenStartsResponse]):
    """One `OpenStarts` call. When it ends, `ended` receives whether the coordinator supports batching."""

    def __init__(self, stub: StartServiceStub, *, ended: Callable[[bool], None]) -> None:
        super().__init__(stub.OpenStarts(), name="start stream")
        self._on_end, self._closed = ended, False

    def accepts(self, request: bytes) -> bool:
        return self.has_room() and len(request) <= FRAME_BYTES

    async def start(self, request: bytes, *, timeout_s: float, trace: Mapping[str, str]) -> StartSagaResponse | None:
        """Send one start. None means that the saga is durable, but the response must be fetched with a unary call."""
        try:
            return _response(await self.submit((request, trace), len(request), timeout_s))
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
        self._on_end(self.supported)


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
