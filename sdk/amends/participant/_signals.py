"""Stops all the servers of an event loop on SIGTERM or SIGINT. A loop has only one handler for each signal."""

from __future__ import annotations

import asyncio
import signal
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_UNAVAILABLE = (NotImplementedError, RuntimeError, ValueError)  # as in any thread but the main one

_serving: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[asyncio.Event, asyncio.Event]] = WeakKeyDictionary()
"""For each `serve()` call of a loop, the event that says it has ended, and the event that asks it to stop."""


@asynccontextmanager
async def stop_on_signals(stop_requested: asyncio.Event) -> AsyncGenerator[None]:
    """Set the event on a signal, if this loop can handle signals. On leaving, wait for the other stopping servers."""
    loop = asyncio.get_running_loop()
    calls = _serving.setdefault(loop, {})
    ended = asyncio.Event()
    calls[ended] = stop_requested

    def stop_all() -> None:
        for requested in calls.values():
            requested.set()

    with suppress(*_UNAVAILABLE):
        for number in _SIGNALS:
            loop.add_signal_handler(number, stop_all)

    try:
        yield
    finally:
        ended.set()
        del calls[ended]
        if not calls:
            with suppress(*_UNAVAILABLE):
                for number in _SIGNALS:
                    loop.remove_signal_handler(number)

    # A program may await only one of its servers. Its exit would then cut off the calls that another is finishing.
    for other_ended, requested in calls.copy().items():
        if requested.is_set():
            await other_ended.wait()
