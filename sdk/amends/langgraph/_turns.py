"""A lease that lets one resume of a saga run at a time, in any number of processes.

Two overlapping runs would each miss the other's answers and overwrite its updates. A checkpointer has no lock, but it
keeps the first write of a note. So each run claims the next turn number, and renews its lease until it ends. If a run
stalls and loses its lease, the `Records` still prevent a false commit.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING
from uuid import uuid4

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from amends.langgraph._thread import Thread

TURN_NOTE = "amends_turn"
LEASE_S, RENEW_S, POLL_S = 10.0, 3.0, 0.05
RELEASED = 0.0
"""A note has a turn, its run, and the time of a renewal or this value."""


@asynccontextmanager
async def take_turn(thread: Thread) -> AsyncGenerator[bool]:
    """Wait for the lease and hold it. Yield whether another run has ended during the wait."""
    run, waited_for = uuid4().hex, set[int]()
    while True:
        notes: list[tuple[int, str, float]] = await thread.notes(TURN_NOTE)
        turn, holder, renewed = max(notes, default=(0, "", RELEASED))
        released = {number for number, _, at in notes if at == RELEASED}
        if holder == run:
            break
        if turn in released or abs(time.time() - renewed) > LEASE_S:
            await thread.note(TURN_NOTE, str(turn + 1), [turn + 1, run, time.time()])
        else:
            waited_for.add(turn)
            await asyncio.sleep(POLL_S)
        waited_for.add(turn + 1)

    async def renew() -> None:
        while True:
            await asyncio.sleep(RENEW_S)
            with suppress(Exception):  # the next renewal may succeed
                await thread.note(TURN_NOTE, uuid4().hex, [turn, run, time.time()])

    renewal = asyncio.create_task(renew())
    try:
        yield bool(waited_for & released)
    finally:
        renewal.cancel()
        with suppress(Exception):  # the lease then expires
            await thread.note(TURN_NOTE, run, [turn, run, RELEASED])
