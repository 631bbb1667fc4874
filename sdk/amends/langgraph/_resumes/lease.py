"""A lease that lets one run of a saga proceed at a time, in any number of processes.

Two overlapping runs would each miss the other's answers and overwrite its updates. A checkpointer has no lock, but it
keeps the first write of a note. So each run claims the next turn number, and renews its lease until it ends. A start
has no checkpoint for a note yet, so its input checkpoint is the claim of turn 0. If two starts both write one, or a run
stalls and loses its lease, the `Records` still prevent a false commit.
"""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from itertools import count
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from amends.errors import WaitTimeoutError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable
    from datetime import timedelta

    from amends.langgraph._thread.checkpoints import Thread

TURN_NOTE, RELEASE_NOTE = "amends_turn", "amends_release"
"""Each has a turn and its run. The first adds the time of a renewal, and the second whether the graph was invoked."""
LEASE_S, RENEW_S, POLL_S = 10.0, 3.0, 0.05
POLLS_PER_SAGA_READ = 10
START = (0, "")


class Turn:
    """One run's use of the lease.

    Attributes:
        invoked: Whether this run has invoked the graph.
        overlapped: Whether another run has invoked the graph, or the saga has ended, during the wait.
    """

    def __init__(self, thread: Thread) -> None:
        self.invoked = self.overlapped = False
        self._thread, self._run = thread, uuid4().hex
        self._claim: tuple[int, str] | None = None

    @property
    def is_start(self) -> bool:
        """Whether the thread had no input checkpoint of the saga."""
        return self._claim == START

    @asynccontextmanager
    async def take(self, is_open: Callable[[], Awaitable[bool]], wait: timedelta | None) -> AsyncGenerator[None]:
        """Wait for the lease and hold it. A saga that has ended needs none."""
        renewal = None
        try:
            if await self._acquire(is_open, time.monotonic() + (math.inf if wait is None else wait.total_seconds())):
                renewal = asyncio.create_task(self._renew())
            yield
        finally:
            if renewal is not None:
                renewal.cancel()
            await asyncio.shield(self._release())

    async def _acquire(self, is_open: Callable[[], Awaitable[bool]], deadline: float) -> bool:
        if not (inputs := await self._thread.inputs()):
            self._claim = START
            return True
        started: list[Any] = [*START, datetime.fromisoformat(inputs[-1].checkpoint["ts"]).timestamp()]
        waited_for, polls = set[int](), count()
        while True:
            turn, holder, renewed = max([started, *await self._thread.notes(TURN_NOTE)])
            releases = await self._thread.notes(RELEASE_NOTE)
            if holder == self._run:
                self.overlapped = any(invoked and number in waited_for for number, _, invoked in releases)
                return True
            if [turn, holder] in (each[:2] for each in releases) or abs(time.time() - renewed) > LEASE_S:
                self._claim = (turn + 1, self._run)
                await self._thread.note(TURN_NOTE, str(turn + 1), [*self._claim, time.time()])
            elif (poll := next(polls)) % POLLS_PER_SAGA_READ == 0 and not await is_open():
                self.overlapped = poll > 0 or self._claim is not None
                return False
            elif time.monotonic() >= deadline:
                raise WaitTimeoutError("another run_graph call of this saga is still running; call again later")
            else:
                waited_for.add(turn)
                await asyncio.sleep(POLL_S)
            waited_for.add(turn + 1)

    async def _renew(self) -> None:
        while self._claim is not None:
            await asyncio.sleep(RENEW_S)
            with suppress(Exception):  # the next renewal may succeed
                await self._thread.note(TURN_NOTE, uuid4().hex, [*self._claim, time.time()])

    async def _release(self) -> None:
        """Release the last claim. That has no effect if another run has won its turn."""
        with suppress(Exception):  # the lease then expires
            if self._claim is not None and (not self.is_start or (self.invoked and await self._thread.inputs())):
                await self._thread.note(RELEASE_NOTE, self._run, [*self._claim, self.invoked])
