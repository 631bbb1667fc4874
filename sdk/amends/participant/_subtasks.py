"""Finds the work that `StepStopped` would leave running behind an async handler, which then must not confirm its stop.

`asyncio.gather` raises the first exception while its other tasks go on, and a cancelled `asyncio.to_thread` leaves its
thread running. asyncio has no public way to ask what a task waits for, so this reads private attributes. On an event
loop that lacks them, it finds nothing.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator


def gathered_by(task: asyncio.Future[Any] | None) -> list[asyncio.Future[Any]]:
    """Return the members of each `asyncio.gather` that a task waits for. Any thread may call this."""
    return [member for future in _awaited(task) for member in getattr(future, "_children", ())]


async def wait_for_threads(task: asyncio.Future[Any]) -> None:
    """Return once a task waits for no executor, so that cancelling it really ends its work."""
    while threads := list(filter(_is_in_executor, _awaited(task))):
        await asyncio.wait(threads)


async def stop(task: asyncio.Future[Any]) -> None:
    """Cancel a task as soon as that ends its work, and wait for its cleanup."""
    try:
        await wait_for_threads(task)
    finally:
        if task.cancel():
            await asyncio.wait([task])


def _awaited(future: asyncio.Future[Any] | None) -> Iterator[asyncio.Future[Any]]:
    """Yield a future, and those that it waits for at any depth."""
    if future is not None:
        yield future
        for inner in getattr(future, "_children", [getattr(future, "_fut_waiter", None)]):
            yield from _awaited(inner)


def _is_in_executor(future: asyncio.Future[Any]) -> bool:
    """`asyncio.wrap_future` gives its future this callback, until it is done."""
    return "_call_check_cancel" in repr(getattr(future, "_callbacks", None))
