"""Serves the requests of a client-driven saga's client, one at a time, between the saga's other events."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from amends_coordinator.core.commands import CommandRefusedError
from amends_coordinator.core.model.events import ClientRequested
from amends_coordinator.ports.ledger import LedgerUnavailableError

if TYPE_CHECKING:
    from amends_coordinator.core.model.client import ClientRequest
    from amends_coordinator.core.model.events import Event
    from amends_coordinator.engine.execution.context import DriverContext
    from amends_coordinator.ports.ledger import StoredSaga


class Decider(Protocol):
    """The part of `Driver` that serves a request."""

    @property
    def version(self) -> int: ...
    @property
    def stored(self) -> StoredSaga: ...
    async def decide(self, event: Event | None) -> None: ...
    async def catch_up(self) -> None: ...
    def exit_if_idle(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Submission:
    """A client's request that waits for its turn."""

    request: ClientRequest
    result: asyncio.Future[StoredSaga | None]

    def abandon(self) -> None:
        """Tell the client that the driver exited first."""
        if not self.result.done():
            self.result.set_result(None)


class Submissions:
    """Decides a client's requests, and keeps its saga in memory for the next one.

    The driver is passed to each call, because a reference cycle would keep it in memory after it exits.
    """

    __slots__ = ("_context", "_linger")

    def __init__(self, context: DriverContext) -> None:
        self._context = context
        self._linger: asyncio.TimerHandle | None = None

    @property
    def lingering(self) -> bool:
        """Whether the client's last request is recent enough to expect another."""
        return self._linger is not None

    def stop_lingering(self) -> None:
        if self._linger is not None:
            self._linger.cancel()
            self._linger = None

    async def serve(self, driver: Decider, submission: Submission) -> None:
        """Decide a request and complete its future. Only the task that is deciding may call this."""
        result, stored = submission.result, None
        if result.cancelled():
            return
        self.stop_lingering()
        idle_s = self._context.settings.idle_unload_s
        self._linger = asyncio.get_running_loop().call_later(idle_s, self._linger_ended, driver)
        try:
            await self._decide(driver, submission.request)
            stored = driver.stored
        except CommandRefusedError as refusal:
            if not result.done():
                result.set_exception(refusal)
        finally:
            if not result.done():
                result.set_result(stored)

    async def _decide(self, driver: Decider, request: ClientRequest) -> None:
        """Without a write, nothing proves that the driver's copy is current, so the version is checked."""
        while True:
            version = driver.version
            try:
                await driver.decide(ClientRequested(self._context.event_context(), request))
                if driver.version != version or await self._is_current(driver.stored):
                    return
            except CommandRefusedError:
                if driver.version == version and await self._is_current(driver.stored):
                    raise
            await driver.catch_up()

    async def _is_current(self, stored: StoredSaga) -> bool:
        try:
            return await self._context.ledger.write_counts([stored.saga.id]) == {stored.saga.id: stored.version}
        except LedgerUnavailableError:
            return False

    def _linger_ended(self, driver: Decider) -> None:
        self._linger = None
        driver.exit_if_idle()
