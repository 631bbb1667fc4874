"""Bounds the large responses that participants may send at once. A response takes memory before its saga is counted.

gRPC reads a response as soon as it arrives, so only the number of calls can limit that memory. A method's recent
responses predict its next ones. Each method has its own limit at each participant, so one that hangs delays no other.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import NamedTuple

from amends_coordinator.sizes import LARGE_BYTES

LEAST_CALL_COUNT = 64
"""One fan-out at its highest concurrency never waits."""

UNANSWERED_ITEM_COUNT = 128
"""The limit on a method's calls from fan-outs until its first response."""

DECAY = 0.98
"""A method's expected size falls by this factor with each smaller response."""


class Route(NamedTuple):
    participant: str
    method: str


@dataclass(slots=True)
class _Calls:
    count: int = 0
    waiting: OrderedDict[asyncio.Future[bool], None] = field(default_factory=OrderedDict[asyncio.Future[bool], None])


class ResponseLimiter:
    """One node's counts of limited calls. A call counts from `acquire` until its response is stored."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._expected_bytes: dict[str, int] = {}  # 0 for small responses
        self._calls: dict[Route, _Calls] = {}
        self._waiting: dict[str, asyncio.Future[bool]] = {}  # by idempotency key

    def limits(self, method: str, step: str) -> bool:
        """Whether a call must `acquire` a reservation."""
        expected_bytes = self._expected_bytes.get(method)
        return "." in step if expected_bytes is None else expected_bytes > 0

    def record(self, method: str, size_bytes: int) -> None:
        """Learn from a large response, or from any response to a limited call."""
        expected_bytes = max(size_bytes, int(self._expected_bytes.get(method, 0) * DECAY))
        self._expected_bytes[method] = expected_bytes if expected_bytes > LARGE_BYTES else 0

    async def acquire(self, route: Route, key: str, timeout_s: float) -> bool:
        """Wait for a reservation, in order. Return False after a timeout or `withdraw`. Safe to cancel."""
        calls, loop = self._calls.setdefault(route, _Calls()), asyncio.get_running_loop()
        reservation: asyncio.Future[bool] = loop.create_future()
        calls.waiting[reservation] = None
        self._admit(route, calls)
        if reservation.done():
            return True
        self._waiting[key], timer = reservation, loop.call_later(timeout_s, _deny, reservation)
        try:
            return await reservation
        except asyncio.CancelledError:
            if not reservation.cancelled() and reservation.result():
                self.release(route)
            raise
        finally:
            timer.cancel()
            calls.waiting.pop(reservation, None)
            if self._waiting.get(key) is reservation:
                del self._waiting[key]

    def withdraw(self, key: str) -> None:
        """End a call's wait, if it has no reservation yet."""
        if (reservation := self._waiting.get(key)) is not None:
            _deny(reservation)

    def release(self, route: Route) -> None:
        calls = self._calls[route]
        calls.count -= 1
        self._admit(route, calls)

    def _admit(self, route: Route, calls: _Calls) -> None:
        while calls.waiting and self._has_room(route.method, calls.count):
            if not (reservation := calls.waiting.popitem(last=False)[0]).done():
                calls.count += 1
                reservation.set_result(True)
        if not calls.count:
            del self._calls[route]

    def _has_room(self, method: str, count: int) -> bool:
        if (expected_bytes := self._expected_bytes.get(method)) is None:
            return count < UNANSWERED_ITEM_COUNT
        return count < LEAST_CALL_COUNT or count * expected_bytes < self._limit_bytes


def _deny(reservation: asyncio.Future[bool]) -> None:
    if not reservation.done():
        reservation.set_result(False)
