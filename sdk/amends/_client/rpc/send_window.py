"""Flow control for a burst of requests. They wait in the client, where no deadline runs.

Sent all at once, they would expire in the coordinator's accept queue, and their retries would keep that queue full. A
limit on calls in flight does not work, because a long poll lasts as long as its saga. So the window counts only the
requests that the coordinator may not have accepted yet. A gRPC server accepts calls in order, so the response to a
health check confirms every request that was sent before it on its connection.

The window holds `WINDOW_SIZE` requests, and up to `MAX_GROWTH` times as many while the coordinator answers quickly.
Requests of running sagas go before new sagas. A heartbeat skips the window if its interval is below `call_timeout`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress

import grpc

from amends._network.tracing import untraced
from amends.errors import AmendsError

WINDOW_SIZE = 32
MAX_GROWTH = 16
FAST_PROBE_S = 0.1
"""The window grows after a probe that is this fast, and halves after any other. A burst begins at `WINDOW_SIZE`."""


class SendWindow:
    """Admits one client's requests. `probe` makes one round trip to the coordinator, or raises in an outage."""

    def __init__(self, probe: Callable[[], Awaitable[object]], size: float = WINDOW_SIZE) -> None:
        self._probe = probe
        self._least_size = size
        self._size = size
        self._unconfirmed: set[asyncio.Future[None]] = set()
        self._starts: deque[asyncio.Future[None]] = deque()
        self._others: deque[asyncio.Future[None]] = deque()
        self._probing: asyncio.Task[None] | None = None

    def acquire(self, *, is_start: bool) -> asyncio.Future[None]:
        """Return a future that completes when the request may be sent. Running sagas go before new ones."""
        slot = asyncio.get_running_loop().create_future()
        if len(self._unconfirmed) < self._size:  # requests queue only while the window is full
            self._unconfirmed.add(slot)
            slot.set_result(None)
            return slot
        queue = self._starts if is_start else self._others
        queue.append(slot)
        if self._probing is None:
            with untraced():
                self._probing = asyncio.create_task(self._probe_while_full(), name="probe the coordinator")
        return slot

    def release(self, slot: asyncio.Future[None]) -> None:
        """Record that a request has ended or was cancelled."""
        self._unconfirmed.discard(slot)
        if self._others or self._starts:
            self._admit()
        if not self._unconfirmed:
            self._size = self._least_size

    def _admit(self, *, everything: bool = False) -> None:
        while (self._others or self._starts) and (everything or len(self._unconfirmed) < self._size):
            queue = self._others or self._starts  # running sagas go before new ones
            slot = queue.popleft()
            if not slot.cancelled():
                self._unconfirmed.add(slot)
                slot.set_result(None)

    async def _probe_while_full(self) -> None:
        now = asyncio.get_running_loop().time
        try:
            with suppress(AmendsError, grpc.aio.UsageError):
                while self._others or self._starts:
                    sent = set(self._unconfirmed)
                    sent_s = now()
                    await asyncio.sleep(0)  # the admitted requests go first
                    await self._probe()

                    is_fast = now() - sent_s < FAST_PROBE_S
                    size = self._size * (1.25 if is_fast else 0.5)
                    self._size = min(max(size, self._least_size), MAX_GROWTH * self._least_size)
                    self._unconfirmed -= sent
                    self._admit()
        finally:
            # In an outage, the requests must fail together, and not one window after another.
            self._probing = None
            self._admit(everything=True)
