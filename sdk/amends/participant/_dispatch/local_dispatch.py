"""Runs a unary handler as gRPC would, for a call on a call stream or a direct call in embedded mode."""

from __future__ import annotations

import abc
import asyncio
import inspect
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, cast

import grpc

from amends._shared.batching import STATUS_CODES
from amends.participant import _wire as wire
from amends.participant._dispatch.error_masking import replace_behaviour
from amends.participant._dispatch.handler_contexts import ContextInThread
from amends.participant._dispatch.local_calls import CallDetails, LocalContext, intercepted

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from amends.participant._dispatch.error_masking import Continuation, Handler
    from amends.participant._dispatch.local_calls import Serve


class Header(NamedTuple):
    """A metadata pair with the attribute names that gRPC gives it."""

    key: str
    value: str | bytes


header_of: Callable[[tuple[str, str | bytes]], Header] = partial(cast("Any", tuple).__new__, Header)
"""Converts a pair. Unlike `Header(*pair)`, it runs no Python code, and a call has about ten headers."""


def handler_selector(serve: Serve, interceptors: Sequence[grpc.aio.ServerInterceptor]) -> Continuation:
    """Return the `select` of `UnaryContext.run`. The handlers of `serve` must be async."""
    return intercepted(serve, (_SyncHandlersInThreads(), *interceptors) if interceptors else ())


class UnaryContext(LocalContext, abc.ABC):
    """The context of one call, which sends one result. Subclasses deliver it, and cancel `task` at the deadline."""

    task: asyncio.Task[None]
    _done = False

    @abc.abstractmethod
    def _respond(self, response: bytes) -> None:
        """Deliver the status and the trailers, with the response if there is no `error_code`."""

    @abc.abstractmethod
    def _ended(self) -> None:
        """Called when `run` ends, even if it was cancelled."""

    async def run(self, select: Continuation, method: str, request: bytes) -> None:
        """Run the call in `task`, unless its deadline has passed. An exception becomes the call's status."""
        try:
            if self.time_remaining() == 0:
                return
            handler: Any = await select(CallDetails(method, self.metadata))  # Any: the stubs describe sync handlers
            if handler is None or handler.unary_unary is None:
                await self.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
            parse, serialize = handler.request_deserializer, handler.response_serializer
            response = await handler.unary_unary(request if parse is None else parse(request), self)
            if self.error_code is not None:
                response = b""
            elif serialize is not None:
                response = serialize(response)
            self._finish(response)
        except Exception as error:  # noqa: BLE001 - one call must not affect the others
            if not self._done:
                wire.log.exception("a call of %s failed", method)
                refusal = wire.masked(f"the call of {method}", error)
                self.error_code, self.message, self.trailers = refusal.code, refusal.text, ()
                self._finish(b"")
        finally:
            self._ended()

    def _finish(self, response: object) -> None:
        """Send the result, unless one was sent already."""
        if not isinstance(response, bytes):
            raise TypeError(f"the serialized response is {type(response).__name__} instead of bytes")
        if not self._done:
            self._respond(response)
            self._done = True

    def failure_code(self) -> grpc.StatusCode:
        """Return the code that a caller gets for `error_code`."""
        code: object = self.error_code
        if isinstance(code, int):  # gRPC also accepts a number
            code = STATUS_CODES.get(code)
        # An abort with OK has no response.
        return code if isinstance(code, grpc.StatusCode) and code is not grpc.StatusCode.OK else grpc.StatusCode.UNKNOWN

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        """Send the status at once. It stands even if the handler catches the exception."""
        if self._done:
            raise grpc.aio.UsageError("Abort already called!")
        try:
            await super().abort(code, details, trailing_metadata)
        finally:
            self._finish(b"")

    async def write(self, message: Any) -> None:
        raise grpc.aio.UsageError("a unary handler must return its response")

    def done(self) -> bool:
        return self._done

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self.task.add_done_callback(lambda _: callback(self))


class _SyncHandlersInThreads(grpc.aio.ServerInterceptor):
    """Runs a sync handler that another interceptor substituted in a thread, as gRPC does."""

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> Handler | None:
        handler = await continuation(handler_call_details)
        if handler is None or handler.unary_unary is None or inspect.iscoroutinefunction(handler.unary_unary):
            return handler
        return replace_behaviour(handler, partial(_in_thread, handler.unary_unary))


async def _in_thread(behaviour: Callable[[Any, Any], Any], message: object, context: UnaryContext) -> Any:
    buffered, response = ContextInThread(context), None
    try:
        with suppress(grpc.aio.AbortError):
            response = await asyncio.to_thread(behaviour, message, buffered)
    finally:
        buffered.end()
    context.set_code(buffered.code() or grpc.StatusCode.OK)
    context.message, context.trailers = buffered.details(), buffered.trailing_metadata()
    return response
