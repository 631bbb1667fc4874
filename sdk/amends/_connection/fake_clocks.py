"""Detects freezegun and time-machine, under which gRPC's deadlines expire early if the clock is set back.

gRPC adds a timeout to `time.time()`, and its core compares the sum with the real clock.

A client raises `UnsupportedRuntimeError` if a call expires before half of its timeout. It also raises that error
instead of retrying a call if the event loop's clock is frozen, as under freezegun. A clock that is set forward only
extends each deadline by that much.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Awaitable
from typing import TypeVar

import grpc

from amends.errors import UnsupportedRuntimeError

T = TypeVar("T")


def blaming_fake_clock(call: Awaitable[T], timeout_s: float) -> Awaitable[T]:
    """Make a call raise `UnsupportedRuntimeError` if a fake clock takes more than half of its timeout."""
    return _timed(call, timeout_s, library) if (library := _clock_library()) else call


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
    if (time_machine := sys.modules.get("time_machine")) is not None and time_machine.escape_hatch.is_travelling():
        return "time-machine"
    return "freezegun" if str(getattr(time.time, "__module__", "")).startswith("freezegun") else ""
