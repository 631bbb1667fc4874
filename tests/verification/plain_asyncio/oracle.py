"""Runs a program on plain asyncio, without a coordinator."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

from amends import Rejected
from tests.verification.plain_asyncio.programs import Interpreter

MARGIN_S = 0.02
"""Two independent events that are closer than this may come in either order."""
QUIET_S = 0.0001
"""Virtual time passes only when every task is blocked, so any delay lets the program finish its reaction."""


@dataclass
class Observed:
    """`result` is the output or the rejection's message. `calls` has the name, outcome count and time of each step."""

    result: object = None
    calls: list = field(default_factory=list)
    compensated: list = field(default_factory=list)


def now_s():
    return asyncio.get_running_loop().time()


class PlainBackend:
    """A step is a shielded task, and signals wait in one queue. The pivot begins once all other steps have ended."""

    def __init__(self):
        self._observed = Observed()
        self._steps = []
        self._compensatable = []
        self._queue = []
        self._waits = []
        self._delivery = None
        self._event_times = []
        self._has_tie = False

    async def run(self, program):
        """Return what the program does, or None if that depends on a tie."""
        senders = [asyncio.create_task(self._send(number, *signal)) for number, signal in enumerate(program.signals)]
        try:
            self._observed.result = await Interpreter(self).run(program)
        except* Rejected as group:
            self._observed.result = group.exceptions[0].message
            self._observed.compensated = self._compensatable

        await asyncio.gather(*senders, *self._steps)
        return None if self._has_tie else self._observed

    async def call(self, node, seen_count, *, read_only):
        self._observed.calls.append((node.name, seen_count, now_s()))
        if node.kind == "step" and not read_only:
            self._compensatable.append(node.name)

        self._steps.append(asyncio.create_task(self.sleep(node.name, node.seconds)))
        await asyncio.shield(self._steps[-1])
        return "done" if node.kind == "step" else "rejected"

    async def pivot(self, node, seen_count):
        await asyncio.gather(*self._steps)
        await self.call(node, seen_count, read_only=False)

    async def sleep(self, _name, seconds):
        self._expect_event(seconds)
        await asyncio.sleep(seconds)

    async def wait_for(self, name, seconds):
        if seconds is not None:
            self._expect_event(seconds)
        signal = asyncio.get_running_loop().create_future()
        self._waits.append((name, signal))
        self._deliver_soon()

        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                return await signal

    async def _send(self, number, time_s, name):
        await self.sleep(name, time_s)
        self._queue.append((name, number))
        self._deliver_soon()

    def _deliver_soon(self):
        if self._delivery is not None:
            self._delivery.cancel()
        self._delivery = asyncio.get_running_loop().call_later(QUIET_S, self._deliver)

    def _deliver(self):
        """Deliver only the oldest awaited signal, because the program may then cancel its other waits."""
        oldest_waits = {name: signal for name, signal in reversed(self._waits) if not signal.done()}
        for name, number in self._queue:
            if name in oldest_waits:
                self._queue.remove((name, number))
                oldest_waits[name].set_result(number)
                self._deliver_soon()
                return

    def _expect_event(self, delay_s):
        time_s = now_s() + delay_s
        self._has_tie |= any(abs(time_s - other_s) < MARGIN_S for other_s in self._event_times)
        self._event_times.append(time_s)
