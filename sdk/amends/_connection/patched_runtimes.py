"""Raises `UnsupportedRuntimeError` where a library has patched the clock or the threads that gRPC needs.

Under gevent and eventlet, `grpc.aio` hangs.

Under freezegun and time-machine, gRPC's deadlines expire early if the clock is set back. gRPC adds a timeout to
`time.time()`, and its core compares the sum with the real clock. A client raises the error if a call expires before
half of its timeout. It also raises it instead of retrying a call if the event loop's clock is frozen, as under
freezegun. A clock that is set forward only extends each deadline by that much.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Awaitable
from typing import TypeVar

import grpc

from amends.errors import UnsupportedRuntimeError

T = TypeVar("T")
_PATCHERS = (
    ("gevent.monkey", "is_module_patched", ("threading", "selectors")),
    ("eventlet.patcher", "is_monkey_patched", ("thread", "select")),
)


def blaming_fake_clock(call: Awaitable[T], timeout_s: float) -> Awaitable[T]:
    """Make a call raise `UnsupportedRuntimeError` if a fake clock takes more than half of its timeout."""
    library = _clock_library()
    return _timed(call, timeout_s, library) if library else call


def refuse_frozen_retry(error: Exception, loop_time_s: float) -> None:
    """Raise `UnsupportedRuntimeError` if freezegun has set the event loop's clock, where a sleep may never end."""
    if _clock_library() == "freezegun" and abs(loop_time_s - time.time()) < 1:
        raise UnsupportedRuntimeError(f"freezegun has replaced the clock, so a call cannot be retried: {error}")


async def _timed(call: Awaitable[T], timeout_s: float, library: str) -> T:
    monotonic = getattr(sys.modules.get("freezegun.api"), "real_monotonic", time.monotonic)
    sent_s = monotonic()
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        if error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED or monotonic() - sent_s > timeout_s / 2:
            raise
    raise UnsupportedRuntimeError(
        f"{library} has replaced the clock, so gRPC's deadlines expire before a call is answered. Test the saga "
        "with amends.testing.Rehearsal, which works with a frozen clock, or use amends outside the frozen block"
    )


def _clock_library() -> str:
    """Return the library that has replaced the clock, or ""."""
    time_machine = sys.modules.get("time_machine")
    if time_machine is not None and time_machine.escape_hatch.is_travelling():
        return "time-machine"
    return "freezegun" if str(getattr(time.time, "__module__", "")).startswith("freezegun") else ""


def refuse_green_threads() -> None:
    """Raise `UnsupportedRuntimeError` if threads or selectors are green, because the event loop would then hang."""
    for module, function, names in _PATCHERS:
        is_patched = getattr(sys.modules.get(module), function, None)
        if is_patched is None:
            continue
        patched = next(filter(is_patched, names), None)
        if patched:
            library = module.partition(".")[0]
            raise UnsupportedRuntimeError(
                f"{library} has monkey-patched {patched}, but grpc.aio needs real threads and selectors. Use a "
                f"threaded server, such as `gunicorn --worker-class gthread`, or run this process without {library}"
            )
