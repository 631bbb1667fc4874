"""Stand-ins for gRPC's server objects, for calls that are not RPCs of their own: streamed calls and rehearsals."""

from __future__ import annotations

import abc
import asyncio
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, TypeAlias

import grpc

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from amends.participant._dispatch.error_masking import Continuation, Handler

    Serve: TypeAlias = Callable[[grpc.HandlerCallDetails], Handler | None]

Pairs: TypeAlias = tuple[tuple[str, str | bytes], ...]


@dataclass(slots=True)
class CallDetails(grpc.HandlerCallDetails):
    """The call details from which a server selects a handler."""

    method: str
    invocation_metadata: Pairs


def intercepted(serve: Serve, interceptors: Sequence[grpc.aio.ServerInterceptor]) -> Continuation:
    """Return a function that selects a call's handler through the interceptors, outermost first."""

    async def innermost(details: grpc.HandlerCallDetails) -> Handler | None:
        return serve(details)

    chain: Continuation = innermost
    for interceptor in reversed(interceptors):
        chain = partial(interceptor.intercept_service, chain)
    return chain


def pairs_of(metadata: Any) -> Pairs:
    """Normalize gRPC metadata to a tuple of pairs."""
    given: Iterable[tuple[str, str | bytes]] = metadata
    return tuple((key, value) for key, value in given) if metadata else ()


class LocalContext(grpc.aio.ServicerContext[Any, Any], abc.ABC):
    """A servicer context that keeps the status in attributes. Subclasses describe the peer."""

    trailers: Pairs = ()
    error_code: grpc.StatusCode | None = None
    message = ""

    def __init__(self, metadata: Pairs, *, deadline_s: float | None) -> None:
        self.metadata = metadata
        self._loop = asyncio.get_running_loop()  # sync handlers call time_remaining() from another thread
        self._deadline_s = deadline_s

    async def read(self) -> Any:
        """Return EOF, because the request has been read already."""
        return grpc.aio.EOF

    async def send_initial_metadata(self, initial_metadata: Any) -> None:
        """Discard the metadata, which a coordinator never reads."""

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        self.error_code, self.message = code, details or self.message
        if trailing_metadata:
            self.set_trailing_metadata(trailing_metadata)
        raise grpc.aio.AbortError("Locally aborted.")

    async def abort_with_status(self, status: grpc.Status) -> NoReturn:
        await self.abort(status.code, status.details, status.trailing_metadata)

    def set_trailing_metadata(self, trailing_metadata: Any) -> None:
        self.trailers = pairs_of(trailing_metadata)

    def trailing_metadata(self) -> Any:
        return self.trailers

    def invocation_metadata(self) -> Any:
        return self.metadata

    def set_code(self, code: grpc.StatusCode) -> None:
        self.error_code = None if code is grpc.StatusCode.OK else code

    def code(self) -> Any:
        return self.error_code

    def set_details(self, details: str) -> None:
        self.message = details

    def details(self) -> str:
        return self.message

    def set_compression(self, compression: grpc.Compression) -> None:
        """Do nothing: responses are not compressed."""

    def disable_next_message_compression(self) -> None:
        """Do nothing: responses are not compressed."""

    def time_remaining(self) -> Any:
        """Return the seconds until the deadline, or None without one."""
        return None if self._deadline_s is None else max(0.0, self._deadline_s - self._loop.time())

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        task = asyncio.current_task()
        if task is not None:
            task.add_done_callback(lambda _: callback(self))

    def cancelled(self) -> bool:
        return self.error_code is grpc.StatusCode.CANCELLED

    def done(self) -> bool:
        return False
