"""The lock, the writer and the readers that an open SQL ledger holds."""

from collections.abc import Callable
from functools import partial
from typing import Concatenate

from sqlalchemy import Connection

from amends._process.threads import to_thread
from amends_coordinator.core.model.ids import NodeId
from amends_coordinator.ledger.sql import handover
from amends_coordinator.ledger.sql.dialect import Lock, SqlDialect
from amends_coordinator.ledger.sql.read.pool import ReadPool
from amends_coordinator.ledger.sql.read.reads import PlanCache
from amends_coordinator.ledger.sql.write.writer import Writer
from amends_coordinator.ports.ledger import LedgerUnavailableError, WriteRefusedError


class Access:
    """The resources of an open ledger."""

    def __init__(
        self, *, node: NodeId, lock: Lock | None, writer: Writer | None, pool: ReadPool, plans: PlanCache
    ) -> None:
        self.node = node
        self.lock = lock
        self._writer = writer
        self.pool = pool
        self.plans = plans

    @property
    def writer(self) -> Writer:
        if self._writer is None:
            raise WriteRefusedError("this ledger is open only for reading")
        return self._writer

    async def release(self, begin: Callable[[Connection], handover.Release | None], *, whole: bool = True) -> None:
        """Run `begin` and, if `whole`, the pages that it leaves. Decisions that are queued commit before those."""
        left = await self.writer.run(begin)
        while whole and left is not None:
            left = await self.writer.run(partial(handover.release_page, release=left))

    async def stop(self) -> None:
        await self.writer.stop()
        await to_thread(self.pool.close)
        if self.lock is not None:
            self.lock.release()


class SqlAccess:
    """The base of the classes that implement parts of `Ledger`. It runs their queries and writes."""

    def __init__(self, dialect: SqlDialect) -> None:
        self._dialect = dialect
        self._access: Access | None = None

    async def _read[**P, T](
        self, query: Callable[Concatenate[Connection, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        return await self._opened().pool.run(lambda connection: query(connection, *args, **kwargs))

    async def _write[**P, T](
        self, task: Callable[Concatenate[Connection, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        return await self._opened().writer.run(lambda connection: task(connection, *args, **kwargs))

    def _opened(self) -> Access:
        if self._access is None:
            raise LedgerUnavailableError("this ledger is not open")
        return self._access
