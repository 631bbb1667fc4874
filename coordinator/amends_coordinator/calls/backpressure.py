"""Holds calls back from an instance that has turned one away, because its threads or a declared limit are full.

The instance enforces the limit and names it in its reply. This node only avoids sending calls in vain. It keeps as many
calls of that limit's methods in flight as the instance had accepted, so a call that ends makes room for the next. After
a pause it probes with one more call, and it doubles the extra calls for as long as none is turned away.

An event loop cannot turn away calls that it has not read yet, and their deadlines run. So a `Ramp` spreads a burst.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Coroutine
from dataclasses import dataclass

from amends._shared.tracing import untraced
from amends_coordinator.core.model.answer import AttemptResult

PAUSE_S = 0.05
MAX_PAUSE_S = 1.0
"""Limits the pause that an instance asks for. Another replica behind its address may have room."""
DOUBLING_S = 0.25
"""The shortest time between doublings. It is longer than the SDK lets a call wait before it turns it away."""
MAX_DOUBLINGS = 10
"""After these, the limit is forgotten."""
FREE_CALLS, RAMP_CALLS = 96, 32
SLOW_PING_S = 0.4
"""A slower ping halves the calls in flight, because an event loop at either end is losing their time."""
STARVED_PING_S = 1.0
"""A slower ping shows that the instance is short of CPU. It is the only sign if the instance turns no call away."""
RAMP_MEMORY_S = 1.0
"""Room that is unused after this long is given up, so that the next burst is spread too."""
STARVED_CALLS, STARVED_MEMORY_S = 4, 60.0
"""For this long after a sign that an instance is short of CPU, this count replaces `FREE_CALLS` and `RAMP_CALLS`. A
process with a tenth of a core cannot read and answer `FREE_CALLS` within their timeout."""


def pause_after(reply: AttemptResult) -> float:
    """Return the seconds from a reply that turned a call away until the next probe."""
    return min(reply.retry_delay_us / 1e6, MAX_PAUSE_S) if reply.retry_delay_us else PAUSE_S


class Ramp:
    """Lets the calls in flight on one connection grow by `RAMP_CALLS` per round trip. It limits no steady load.

    A gRPC server accepts calls in order, so any reply to `ping` shows that it has accepted the earlier calls.

    Attributes:
        free_calls: With fewer calls in flight, `allows_more_than` is true, so a caller need not ask.
    """

    def __init__(self, ping: Callable[[], Coroutine[None, None, object]]) -> None:
        self._ping = ping
        self._ceiling, self._until_s = 0, -math.inf
        self._starved_until_s, self.free_calls = -math.inf, FREE_CALLS
        self.pinging: asyncio.Task[None] | None = None

    def turned_away(self, round_trip_s: float) -> None:
        """Record the duration of a call that was turned away. No handler ran, so it measures the same as a ping."""
        if round_trip_s >= SLOW_PING_S:
            self._note_starvation()

    def _note_starvation(self) -> None:
        self._starved_until_s, self.free_calls = asyncio.get_running_loop().time() + STARVED_MEMORY_S, STARVED_CALLS

    def allows_more_than(self, call_count: int, on_growth: Callable[[], None]) -> bool:
        now_s = asyncio.get_running_loop().time()
        is_starved = now_s < self._starved_until_s
        self.free_calls, growth = (STARVED_CALLS, STARVED_CALLS) if is_starved else (FREE_CALLS, RAMP_CALLS)
        if call_count < self.free_calls:
            return True
        if now_s > self._until_s:
            self._ceiling, self._until_s = min(self._ceiling, call_count + growth), now_s + RAMP_MEMORY_S
        if call_count >= self._ceiling and self.pinging is None:
            with untraced():
                self.pinging = asyncio.create_task(
                    self._grow(call_count + growth, on_growth), name="ping a participant"
                )
        return call_count < self._ceiling

    async def _grow(self, ceiling: int, on_growth: Callable[[], None]) -> None:
        now = asyncio.get_running_loop().time
        sent_s = now()
        await self._ping()
        round_trip_s = now() - sent_s
        self._ceiling = ceiling if round_trip_s < SLOW_PING_S else self._ceiling // 2
        if round_trip_s >= STARVED_PING_S:
            self._note_starvation()
        self.pinging = None
        on_growth()


@dataclass(slots=True)
class Window:
    """One full limit: the methods known to share it, their calls that fit, and the loop time of the next probe."""

    reply: AttemptResult
    methods: set[str]
    size: int = 0
    probe_s: float = 0.0
    doubling_s: float = DOUBLING_S


class Backpressure:
    """The full limits at the other end of one connection. Use it on one event loop.

    Attributes:
        in_flight: The number of calls of each method that hold a slot. Their callers keep it.
    """

    def __init__(self) -> None:
        self.in_flight: defaultdict[str, int] = defaultdict(int)
        self._windows: dict[str, Window] = {}

    def turned_away(self, method: str, reply: AttemptResult, round_trip_s: float) -> float:
        """Record the reply to a call that is still counted. Return the seconds until the next probe."""
        window = self._windows.setdefault(reply.full_limit, Window(reply, set()))
        window.reply = reply
        window.methods.add(method)
        # A busy instance is slow to turn a probe away. More probes meanwhile would only make it slower.
        window.doubling_s = max(DOUBLING_S, 2 * round_trip_s)
        pause_s = pause_after(reply)
        window.size, window.probe_s = self._load(window) - 1, asyncio.get_running_loop().time() + pause_s
        return pause_s

    def last_reply(self, method: str) -> AttemptResult | None:
        """Return a reply that explains why calls of a method are held back."""
        return next((each.reply for each in self._windows.values() if method in each.methods), None)

    def has_room(self, method: str) -> bool:
        if not self._windows:
            return True
        now_s = asyncio.get_running_loop().time()
        for limit, window in tuple(self._windows.items()):
            doublings = int((now_s - window.probe_s) // window.doubling_s)
            if doublings > MAX_DOUBLINGS:
                del self._windows[limit]
            elif method in window.methods:
                probes = 0 if doublings < 0 else 1 << doublings
                if self._load(window) >= window.size + probes:
                    return False
        return True

    def _load(self, window: Window) -> int:
        return sum(self.in_flight[method] for method in window.methods)
