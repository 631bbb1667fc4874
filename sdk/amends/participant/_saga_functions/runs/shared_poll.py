"""Lets the pending calls of one run share a single long poll.

A function gathers 200 steps whose method has a rate limit. If each step repeated its own request until its turn came,
they would send 10,000 requests. So the run asks which steps have ended, and only those repeat their requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from amends.participant._saga_functions.runs.coordinator import POLL_PAUSE_S, Coordinator


class SharedPoll:
    """Polls while any call waits. `outcome_count` is the number of outcomes that the saga had before the run."""

    def __init__(self, coordinator: Coordinator, outcome_count: int, on_error: Callable[[Exception], None]) -> None:
        self._coordinator = coordinator
        self._outcome_count = outcome_count
        self._on_error = on_error
        self._woken = set[str]()
        self._waiters: dict[str, asyncio.Event] = {}
        self._is_available = True
        self._poller: asyncio.Task[None] | None = None

    async def wait(self, step: str, timeout_s: float | None) -> bool:
        """Return True once a recorded step should repeat its request, or False after the timeout."""
        if step in self._woken or not self._is_available:
            return True

        waiter = self._waiters.setdefault(step, asyncio.Event())
        if self._poller is None or self._poller.done():
            self._poller = asyncio.Task(self._poll(), name="poll the calls of a saga function")
        try:
            async with asyncio.timeout(timeout_s):
                return await waiter.wait()
        except TimeoutError:
            return False

    def _wake(self, steps: list[str]) -> None:
        """Let these steps repeat their requests from now on."""
        self._woken.update(steps)
        for step in steps:
            if step in self._waiters:
                self._waiters.pop(step).set()

    def cancel(self) -> None:
        if self._poller is not None:
            self._poller.cancel()

    async def _poll(self) -> None:
        try:
            while self._waiters:
                steps = await self._coordinator.ended_steps(self._outcome_count)
                if steps is None:
                    self._is_available = False
                    self._wake(list(self._waiters))
                elif steps:
                    self._outcome_count += len(steps)
                    self._wake(steps)
                else:
                    await asyncio.sleep(POLL_PAUSE_S)
        except Exception as error:  # noqa: BLE001 - `Run.drive` raises it
            self._on_error(error)
