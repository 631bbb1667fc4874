"""Makes large requests and large reads take turns, so that their number does not decide a node's memory.

A read holds its saga, the serialized response and gRPC's copy of that until the client has received it. A request takes
about five times its size while it is served, but only its own size while it waits.

gRPC does not tell a request's size before it is read. A connection whose large requests queue for their turn is
therefore read no further, and HTTP/2 flow control keeps its other requests in the client. A request with
`SMALL_REQUEST_HEADER` is read at once.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from amends._batching import SMALL_REQUEST_BYTES, SMALL_REQUEST_HEADER
from amends_coordinator.engine.byte_semaphore import ByteSemaphore

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    import grpc

CAPACITY_BYTES = 16 << 20
"""The total size of the requests, or of the responses, in progress. A larger one proceeds alone."""

SMALL_BYTES = SMALL_REQUEST_BYTES
"""A smaller message never waits."""

LONGEST_TURN_S = 5.0
"""A client that stops reading delays the others for this long."""

LONGEST_REQUEST_TURN_S = 5.0
"""A request that is not stored yet delays the others for this long. A shorter turn would flood a slow ledger."""

LONGEST_READ_S = 1.0
"""A request that arrives slowly delays the reads of others for this long."""

READ_COUNT = 16
"""The number of requests of unknown size that are read at once."""

_release_request: ContextVar[Callable[[], None] | None] = ContextVar("release_request", default=None)


class NodeOverloadedError(Exception):
    """Large requests fill this node's memory. The request changed nothing; retry after `retry_delay_s`."""

    setting, retry_delay_s = "AMENDS_MAX_RUNNING_BYTES", 1.0


def release_request() -> None:
    """End the turn of a stored request and stop counting it. Its handler must drop or bound the copies it keeps."""
    if (release := _release_request.get()) is not None:
        release()


class RequestBudget:
    """Admits large requests in order, and refuses them while those in memory total `limit_bytes`."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._held_bytes = 0
        self._turns = MessageBudget()
        self._queued: Counter[str] = Counter()  # the requests that wait for a turn, by peer
        self._reads: dict[object, float] = {}  # when each read stops counting, oldest first
        self._unread: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()  # by peer
        self._changed = asyncio.Event()

    @property
    def has_queue(self) -> bool:
        return bool(self._queued)

    async def read(self, context: grpc.aio.ServicerContext[Any, Any]) -> object:
        """Read a call's request once there is room for a large one."""
        loop, is_busy = asyncio.get_running_loop(), self._queued or self._unread or len(self._reads) >= READ_COUNT
        if is_busy and not any(key == SMALL_REQUEST_HEADER for key, _ in context.invocation_metadata() or ()):
            await self._wait_to_read(context.peer())
        self._reads[token := object()] = loop.time() + LONGEST_READ_S
        try:
            return await context.read()
        finally:
            self._reads.pop(token, None)
            self._changed.set()

    async def _wait_to_read(self, peer: str) -> None:
        async with self._unread.setdefault(peer, asyncio.Lock()):
            while peer in self._queued or len(self._reads) >= READ_COUNT:
                oldest, end_s = next(iter(self._reads.items()), (None, None))
                self._changed.clear()
                try:
                    async with asyncio.timeout_at(end_s):
                        await self._changed.wait()
                except TimeoutError:
                    self._reads.pop(oldest, None)

    @asynccontextmanager
    async def admitted(self, size_bytes: int, peer: str = "") -> AsyncGenerator[None]:
        """Wait for a request's turn, and count it until `release_request`. Raises `NodeOverloadedError`."""
        if self._held_bytes >= self._limit_bytes:
            limit = f"{NodeOverloadedError.setting}={self._limit_bytes}"
            raise NodeOverloadedError(f"this node reached its limit of {limit} in large requests; retry later")
        turn = Turn(None)

        def release() -> None:
            nonlocal size_bytes
            self._held_bytes, size_bytes = self._held_bytes - size_bytes, 0
            turn.end()

        self._held_bytes += size_bytes
        token = _release_request.set(release)
        try:
            turn = await self._take_turn(size_bytes, peer)
            turn.limit(LONGEST_REQUEST_TURN_S)
            yield
        finally:
            self._held_bytes -= size_bytes
            _release_request.reset(token)

    async def _take_turn(self, size_bytes: int, peer: str) -> Turn:
        self._queued[peer] += 1
        try:
            return await self._turns.reserve(size_bytes)
        finally:
            self._queued -= Counter([peer])
            self._changed.set()


class MessageBudget:
    """Gives large messages their turns in order."""

    def __init__(self) -> None:
        self._room = ByteSemaphore(CAPACITY_BYTES)

    async def reserve(self, size_bytes: int) -> Turn:
        """Wait for room. The turn ends with the current task, which gRPC ends once it has sent the response."""
        if size_bytes <= SMALL_BYTES:
            return Turn(None)
        await self._room.acquire(size_bytes)
        return Turn(partial(self._room.release, size_bytes))


class Turn:
    """One message's share of the budget."""

    def __init__(self, release: Callable[[], None] | None) -> None:
        self._release = release
        self._task = asyncio.current_task()
        self._timer: asyncio.TimerHandle | None = None
        if release is not None and self._task is not None:
            self._task.add_done_callback(self.end)

    def start_sending(self) -> None:
        """From here on the client sets the pace, so the turn has a time limit."""
        self.limit(LONGEST_TURN_S)

    def limit(self, seconds: float) -> None:
        """End the turn after some time at the latest."""
        if self._release is not None:
            self._timer = asyncio.get_running_loop().call_later(seconds, self.end)

    def end(self, _: object = None) -> None:
        """Release the share. Idempotent."""
        release, self._release = self._release, None
        if release is None:
            return
        release()
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._task.remove_done_callback(self.end)
