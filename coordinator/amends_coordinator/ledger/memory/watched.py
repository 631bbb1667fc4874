"""An in-memory ledger with fault hooks around its writes, for rehearsals."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, TypeVar

from amends_coordinator.ledger.memory.ledger import MemoryLedger

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from amends_coordinator.core.model.ids import NodeId, SagaId
    from amends_coordinator.core.model.saga import Failure, Intent, Saga
    from amends_coordinator.ledger.memory.ledger import MemoryStore
    from amends_coordinator.ports.ledger import AbortResult, AuditEntry, NewSaga, Started, Write

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerWrite:
    """A saga after a write, and the intents that the write adds or updates."""

    saga: Saga
    intents: tuple[Intent, ...]
    verb: str = ""
    """The operator command, or empty for a decision of the coordinator."""


class WriteHook(Protocol):
    """A hook around each write."""

    async def write(self, write: LedgerWrite, commit: Callable[[], Awaitable[T]]) -> T:
        """Wrap a write. Calling `commit` makes it durable."""
        ...


class WatchedLedger(MemoryLedger):
    """An in-memory ledger that passes each write through a hook and can simulate a killed process."""

    def __init__(self, store: MemoryStore, *, around: WriteHook) -> None:
        super().__init__(store)
        self._watcher = around
        self._is_dead = False

    def die(self) -> None:
        """Simulate a kill. Later reads and writes block forever."""
        self._is_dead = True
        self.abandon()

    async def start(self, new: NewSaga) -> Started:
        write = LedgerWrite(saga=new.saga, intents=tuple(new.saga.intents))
        return await self._around(write, lambda: super(WatchedLedger, self).start(new))

    async def append(self, write: Write) -> int:
        around = LedgerWrite(saga=write.saga, intents=write.intents)
        return await self._around(around, lambda: super(WatchedLedger, self).append(write))

    async def append_command(self, write: Write, audit: AuditEntry) -> int:
        around = LedgerWrite(saga=write.saga, intents=write.intents, verb=audit.verb)
        return await self._around(around, lambda: super(WatchedLedger, self).append_command(write, audit))

    async def request_abort(
        self, saga_id: SagaId, *, failure: Failure, audit: AuditEntry, driver: int = 0
    ) -> AbortResult | None:
        stored = await self.load(saga_id)
        if stored is None:
            return None
        around = LedgerWrite(saga=stored.saga, intents=(), verb=audit.verb)
        return await self._around(
            around,
            lambda: super(WatchedLedger, self).request_abort(saga_id, failure=failure, audit=audit, driver=driver),
        )

    async def _around(self, write: LedgerWrite, commit: Callable[[], Awaitable[T]]) -> T:
        result = await self._watcher.write(write, commit)
        await self._live()
        return result

    async def _writing(self) -> NodeId:
        await self._live()
        node = await super()._writing()
        await self._live()
        return node

    async def _reading(self) -> None:
        await self._live()
        await super()._reading()

    async def _live(self) -> None:
        """Block until cancelled if the process was killed."""
        if self._is_dead:
            await asyncio.get_running_loop().create_future()
