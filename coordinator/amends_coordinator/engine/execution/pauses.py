"""Detects that this process was paused, so that retry budgets are not charged for it (S12).

SIGSTOP, a suspended machine, a frozen container and a blocked event loop all let a call's deadline pass while its
response sits unread. A forward step of the clock cannot be told from a resumed virtual machine and counts as a pause.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from amends_coordinator.ports.clock import Clock

SAMPLE_INTERVAL_S = 0.1
PAUSE_US = 600_000
"""A longer gap between two clock samples is a pause. Shorter gaps are normal under load."""


class PauseDetector:
    """Samples the clock while calls are in flight."""

    def __init__(self, clock: Clock, *, enabled: bool = True) -> None:
        self._clock = clock
        self._enabled = enabled
        self._sample_time = clock.now()
        self._pause_count = 0
        self._call_count = 0
        self._sampling = False

    def enter(self) -> int:
        """Register a call and return a token for `exit`."""
        self._call_count += 1
        if self._enabled and not self._sampling:
            self._tick()
        return self._sample()

    def exit(self, token: int) -> bool:
        """Unregister a call and return whether the process was paused during it."""
        self._call_count -= 1
        return self._enabled and self._sample() != token  # after a pause the call may end before the timer fires

    def _sample(self) -> int:
        previous, self._sample_time = self._sample_time, self._clock.now()
        self._pause_count += self._sample_time - previous > PAUSE_US
        return self._pause_count

    def _tick(self) -> None:
        self._sample()
        self._sampling = self._call_count > 0
        if self._sampling:
            asyncio.get_running_loop().call_later(SAMPLE_INTERVAL_S, self._tick)
