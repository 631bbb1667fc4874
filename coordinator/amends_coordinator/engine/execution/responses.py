"""Bounds the large responses that participants may send at once. A response takes memory before its saga is counted.

gRPC reads a response as soon as it arrives, so only the number of calls can limit that memory. A method's recent
responses predict its next ones. Each method has its own limit, so a participant that hangs delays no other.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass, field

from amends_coordinator.ports.ledger.sizes import LARGE_BYTES

LEAST_CALL_COUNT = 64
"""One fan-out at its highest concurrency never waits."""

UNANSWERED_ITEM_COUNT = 128
"""The limit on a method's calls from fan-outs until its first response."""

DECAY = 0.98
"""A method's expected size falls by this factor with each smaller response."""


@dataclass(slots=True)
class _Calls:
    count: int = 0
    waiting: deque[asyncio.Future[None]] = field(default_factory=deque[asyncio.Future[None]])


class ResponseLimiter:
    """One node's counts of limited calls. A call counts from `acquire` until its response is stored."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._expected_bytes: dict[str, int] = {}  # 0 for small responses
        self._calls: dict[str, _Calls] = {}

    def limits(self, method: str, step: str) -> bool:
        """Whether a call must `acquire` its turn."""
        expected_bytes = self._expected_bytes.get(method)
        return "." in step if expected_bytes is None else expected_bytes > 0

    def record(self, method: str, size_bytes: int) -> None:
        """Learn from a large response, or from any response to a limited call."""
        expected_bytes = max(size_bytes, int(self._expected_bytes.get(method, 0) * DECAY))
        self._expected_bytes[method] = expected_bytes if expected_bytes > LARGE_BYTES else 0

    async def acquire(self, method: str) -> None:
        """Wait for a turn, in order. Safe to cancel."""
        calls = self._calls.setdefault(method, _Calls())
        calls.waiting.append(turn := asyncio.get_running_loop().create_future())
        self._admit(method, calls)
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():
                self.release(method)
            raise

    def release(self, method: str) -> None:
        calls = self._calls[method]
        calls.count -= 1
        self._admit(method, calls)

    def _admit(self, method: str, calls: _Calls) -> None:
        while calls.waiting and self._has_room(method, calls.count):
            if not (turn := calls.waiting.popleft()).cancelled():
                calls.count += 1
                turn.set_result(None)
        if not calls.count:
            del self._calls[method]

    def _has_room(self, method: str, count: int) -> bool:
        if (expected_bytes := self._expected_bytes.get(method)) is None:
            return count < UNANSWERED_ITEM_COUNT
        return count < LEAST_CALL_COUNT or count * expected_bytes < self._limit_bytes
