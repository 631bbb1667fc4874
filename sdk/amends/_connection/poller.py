"""Keeps a harmless error of `grpc.aio` out of the log of a process that runs several event loops."""

from __future__ import annotations

import asyncio
import logging
from typing import Any


def is_spurious_wakeup(message: str, error: object) -> bool:
    """`grpc.aio` wakes all its event loops through one socket. A loop that reads it second gets a harmless error."""
    return isinstance(error, BlockingIOError) and "PollerCompletionQueue" in message


def hide_spurious_wakeups() -> None:
    """Call this before starting an event loop. The application's loop gets the error too, so the logger drops it."""
    logging.getLogger("asyncio").addFilter(_is_wanted)


def handle_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """An exception handler for our own loop. It changes the `asyncio` logger only once another loop uses gRPC."""
    if is_spurious_wakeup(context.get("message", ""), context.get("exception")):
        hide_spurious_wakeups()
    else:
        loop.default_exception_handler(context)


def _is_wanted(record: logging.LogRecord) -> bool:
    return not (record.exc_info and is_spurious_wakeup(record.getMessage(), record.exc_info[1]))
