"""Detects freezegun and time-machine, under which gRPC's deadlines expire at once.

gRPC adds a timeout to `time.time()`, and its core compares the sum with the real clock.
"""

from __future__ import annotations

import sys
import time

from amends.errors import UnsupportedRuntimeError


def refuse_fake_clock() -> None:
    """Raise `UnsupportedRuntimeError` if a library has replaced the clock. Call it after a deadline has expired."""
    if library := _clock_library():
        raise UnsupportedRuntimeError(
            f"{library} has replaced the clock, so gRPC's deadlines expire before a call is answered. Test the saga "
            "with amends.testing.Rehearsal, which works with a frozen clock, or use amends outside the frozen block"
        )


def _clock_library() -> str:
    if (time_machine := sys.modules.get("time_machine")) is not None and time_machine.escape_hatch.is_travelling():
        return "time-machine"
    return "freezegun" if str(getattr(time.time, "__module__", "")).startswith("freezegun") else ""
