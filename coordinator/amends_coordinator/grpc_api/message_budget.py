"""Makes large requests and large reads take turns, so that their number does not decide a node's memory.

A read holds its saga, the serialized response and gRPC's copy of that until the client has received it. A request takes
about five times its size while it is served, but only its own size while it waits.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

CAPACITY_BYTES = 16 << 20
"""The total size of the requests, or of the responses, in progress. A larger one proceeds alone."""

SMALL_BYTES = 128 << 10
"""A smaller message never waits."""

LONGEST_TURN_S = 5.0
"""A client that stops reading delays the others for this long."""

LONGEST_REQUEST_TURN_S = 1.0
"""A request that waits for its saga delays the others for this long."""


class NodeOverloadedError(Exception):
    """Large requests fill this node's memory. The request changed nothing; retry after `retry_delay_s`."""

    setting, retry_delay_s = "AMENDS_MAX_RUNNING_BYTES", LONGEST_REQUEST_TURN_S


class RequestBudget:
    """Admits large requests in order, and refuses them while those in memory total `limit_bytes`."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._held_bytes = 0
        self._turns = MessageBudget()

    @asynccontextmanager
    async def admitted(self, size_bytes: int) -> AsyncGenerator[None]:
        """Wait for a request's turn. Raises `NodeOverloadedError`."""
        if self._held_bytes >= self._limit_bytes:
            limit = f"{NodeOverloadedError.setting}={self._limit_bytes}"
            raise NodeOverloadedError(f"this node reached its limit of {limit} in large requests; retry later")
        self._held_bytes += size_bytes
        try:
            (await self._turns.reserve(size_bytes)).limit(LONGEST_REQUEST_TURN_S)
            yield
        finally:
            self._held_bytes -= size_bytes


class MessageBudget:
    """A first-come, first-served semaphore that counts bytes."""

    def __init__(self) -> None:
        self._used_bytes = 0
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    async def reserve(self, size_bytes: int) -> Turn:
        """Wait for room. The turn ends with the current task, which gRPC ends once it has sent the response."""
        if size_bytes <= SMALL_BYTES:
            return Turn(None)
        async with self._queue:
            while self._used_bytes and self._used_bytes + size_bytes > CAPACITY_BYTES:
                self._released.clear()
                await self._released.wait()
            self._used_bytes += size_bytes

        def release() -> None:
            self._used_bytes -= size_bytes
            self._released.set()

        return Turn(release)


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
