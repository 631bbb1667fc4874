"""Warns when a wait is blocked by a coordinator outage or by a failing step.

Without these warnings, a stopped service looks like a slow saga. To keep an outage from flooding the log, each client
inspects one saga at a time and does not repeat an unchanged warning.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager

from amends._shared.formats import cut
from amends._shared.tracing import untraced
from amends.errors import AmendsError, CoordinatorUnavailableError
from amends.v1.saga_pb2 import Intent, Saga

FIRST_CHECK_S, MAX_CHECK_INTERVAL_S = 3.0, 30.0
"""The interval doubles until there is something to report: at the first check, a hung call has not timed out yet."""


class Notices:
    """The warnings of one client. The CLI replaces the attributes to print instead of log.

    Attributes:
        warn: Receives each warning.
        on_outage: Receives the error when an outage starts, and None when it ends.
    """

    def __init__(self, get_saga: Callable[[str], Awaitable[Saga]]) -> None:
        self.warn: Callable[[str], None] = logging.getLogger("amends.client").warning
        self.on_outage: Callable[[CoordinatorUnavailableError | None], None] = self._warn_of_outage
        self._get_saga = get_saga
        self._in_outage = False
        self._waits: dict[_Wait, None] = {}
        self._next_check_s, self._interval_s = 0.0, FIRST_CHECK_S
        self._last_warning = ""
        self._timer: asyncio.TimerHandle | None = None
        self._check_task: asyncio.Task[None] | None = None

    def available(self) -> None:
        """Record that the coordinator responded."""
        if self._in_outage:
            self._in_outage = False
            self.on_outage(None)

    def unavailable(self, error: CoordinatorUnavailableError) -> None:
        """Record a failed call that will be retried."""
        if not self._in_outage:
            self._in_outage = True
            self.on_outage(error)

    def waiting_for(self, saga_id: str) -> AbstractContextManager[object]:
        """Check periodically, while the `with` block runs, whether the saga is blocked."""
        loop = asyncio.get_running_loop()
        if self._timer is None:  # all waits share one timer, because most end before it fires
            with untraced():
                self._timer = loop.call_later(FIRST_CHECK_S, self._tick)
        return _Wait(self._waits, saga_id, loop.time())

    def close(self) -> None:
        for pending in (self._timer, self._check_task):
            if pending is not None:
                pending.cancel()

    def _warn_of_outage(self, error: CoordinatorUnavailableError | None) -> None:
        if error is not None:
            self.warn(f"{cut(error.message, 1_000)}; trying again")

    def _tick(self) -> None:
        if not self._waits:
            self._timer, self._interval_s = None, FIRST_CHECK_S
            return
        loop, wait = asyncio.get_running_loop(), next(iter(self._waits))
        self._timer = loop.call_later(FIRST_CHECK_S, self._tick)
        if self._in_outage or loop.time() < max(self._next_check_s, wait.started_s + FIRST_CHECK_S):
            return
        self._waits[wait] = self._waits.pop(wait)  # round robin
        self._next_check_s = loop.time() + self._interval_s
        self._interval_s = min(2 * self._interval_s, MAX_CHECK_INTERVAL_S)
        self._check_task = asyncio.create_task(self._check(wait.saga_id), name=f"check saga {wait.saga_id}")

    async def _check(self, saga_id: str) -> None:
        try:
            warning = blocked_message(await self._get_saga(saga_id))
        except AmendsError:
            return  # the wait itself reports the error
        if warning:
            self._next_check_s = asyncio.get_running_loop().time() + MAX_CHECK_INTERVAL_S
            if warning != self._last_warning:
                self._last_warning = warning
                self.warn(warning)


class _Wait:
    # Every `run` enters one of these, and a class is faster than `contextmanager`.
    __slots__ = ("_waits", "saga_id", "started_s")

    def __init__(self, waits: dict[_Wait, None], saga_id: str, started_s: float) -> None:
        self._waits, self.saga_id, self.started_s = waits, saga_id, started_s

    def __enter__(self) -> None:
        self._waits[self] = None

    def __exit__(self, *_: object) -> None:
        del self._waits[self]


def blocked_message(saga: Saga) -> str:
    """Describe the failing step that blocks the saga. Return "" if there is none."""
    for intent in saga.intents:
        is_effect = saga.client_driven and not intent.method
        if intent.state == Intent.STATE_PENDING and intent.last_error and not is_effect:
            error = f"{cut(intent.last_error, 1_000)} (attempt {intent.attempt_count})"
            return (
                f"saga {saga.saga_id!r} is retrying step {intent.step!r}: {error}; see `amends saga get {saga.saga_id}`"
            )
    return ""
