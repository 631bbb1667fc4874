"""Gives a streaming handler the form that gRPC instrumentation expects.

grpcio accepts an async generator, or a coroutine that calls `context.write`. The server interceptors of Sentry and
OpenTelemetry iterate over every streaming handler, so a coroutine fails there with a `TypeError`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

_NO_MESSAGES: tuple[bytes, ...] = ()


def as_async_generator(handler: Callable[..., Awaitable[object]]) -> Any:  # Any: the stubs know sync handlers
    """Wrap a coroutine function that writes its own messages.

    The generator never suspends at a `yield`. A failed write or a cancellation therefore reaches the handler at once,
    whereas gRPC would leave a suspended generator to the garbage collector.
    """

    async def generate(*arguments: object) -> AsyncIterator[bytes]:
        await handler(*arguments)
        for message in _NO_MESSAGES:
            yield message

    return generate
