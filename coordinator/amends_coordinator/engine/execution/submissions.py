"""Serves the requests of a client-driven saga's client, one at a time, between the saga's other events."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Protocol

from msgspec import Struct

from amends_coordinator.core.commands import CommandRefusedError
from amends_coordinator.core.model.events import ClientRequested
from amends_coordinator.ports.ledger import LedgerUnavailableError

if TYPE_CHECKING:
    from amends_coordinator.core.model.client import ClientRequest
    from amends_coordinator.core.model.events import Event
    from amends_coordinator.engine.execution.context import DriverContext
    from amends_coordinator.engine.memory.pools import Share
    from amends_coordinator.ports.ledger import StoredSaga


class Decider(Protocol):
    """The part of `Driver` that serves a request."""

    @property
    def stored(self) -> StoredSaga: ...
    async def decide(self, event: Event | None) -> None: ...
    async def catch_up(self) -> None: ...
    def exit_if_idle(self) -> None: ...


class Submission(Struct, frozen=True):
    """A client's request that waits for the driver."""

    request: ClientRequest
    result: asyncio.Future[StoredSaga | None]

    def abandon(self) -> None:
        """Tell the client that the driver exited first."""
        if not self.result.done():
            self.result.set_result(None)


class Submissions:
    """Decides a client's requests, and keeps its saga in memory for the next one.

    The driver is passed to each call, because a reference cycle would keep it in memory after it exits.

    Attributes:
        expects_request: The saga's client is active, so the saga should stay in memory when it has no work.
        evicted: `IdleSagas` has no room for the saga, so it leaves memory even if it is due soon.
    """

    __slots__ = ("_context", "_share", "evicted", "expects_request")

    def __init__(self, context: DriverContext, share: Share) -> None:
        self._context = context
        self._share = share
        self.expects_request = self.evicted = False

    def lingers(self, driver: Decider) -> bool:
        """Return whether a saga without work stays in memory for its client."""
        if not self.expects_request:
            return False
        is_kept = self._context.idle_sagas.keep(self._share, partial(self._release, driver))
        self.evicted = not is_kept
        return is_kept

    def stop_lingering(self) -> None:
        if self.expects_request:
            self.expects_request = False
            self._context.idle_sagas.discard(self._share)

    async def serve(self, driver: Decider, submission: Submission) -> None:
        """Decide a request and complete its future. Only the task that is deciding may call this."""
        result = submission.result
        stored = None
        if result.cancelled():
            return
        self.stop_lingering()
        self.expects_request = True
        self.evicted = False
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
        """Decide a request. If it writes nothing, check the version, because the driver's copy may be stale."""
        while True:
            version = driver.stored.version
            try:
                await driver.decide(ClientRequested(self._context.event_context(), request))
                if driver.stored.version != version or await self._is_current(driver.stored):
                    return
            except CommandRefusedError:
                if driver.stored.version == version and await self._is_current(driver.stored):
                    raise
            await driver.catch_up()

    async def _is_current(self, stored: StoredSaga) -> bool:
        try:
            return await self._context.ledger.write_counts([stored.saga.id]) == {stored.saga.id: stored.version}
        except LedgerUnavailableError:
            return False

    def _release(self, driver: Decider, evicted: bool, /) -> None:
        self.expects_request = False
        self.evicted = evicted
        driver.exit_if_idle()
