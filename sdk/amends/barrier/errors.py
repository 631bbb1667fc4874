"""The barrier's exceptions."""

from __future__ import annotations

from amends.errors import AmendsError


class BarrierUseError(AmendsError):
    """The barrier was used incorrectly; the message says what to change. In a handler, the outcome is unknown."""


class UndecidedError(Exception):
    """Internal: the barrier cannot tell yet whether the key ran or will run. The call fails with `ABORTED`."""
