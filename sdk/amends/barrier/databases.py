"""Implements the barrier's `Store` on SQLAlchemy sessions: connection checks, commits and error translation."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar
from weakref import WeakSet

from sqlalchemy import Engine, event, exc
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session

from amends._storage.barrier.errors import BarrierUseError, pool_exhausted, translate_driver_error, unreachable
from amends._storage.barrier.replication import CancelledWaits
from amends._storage.barrier.store import POOL_WAIT_SHARE, Store, check_database
from amends.barrier import pools, statements
from amends.barrier.tables import BARRIER, TABLES
from amends.participant._dispatch.concurrency import run_to_completion
from amends.participant.context import current_step_or_none

if TYPE_CHECKING:
    from collections.abc import Callable, Generator
    from contextlib import AbstractContextManager

    from sqlalchemy import Connection, Pool

    from amends._storage.sql import Result

T = TypeVar("T")

_CREATE_TABLES = (
    "create them with barrier.TABLES.create_all(engine), or add barrier.TABLES to Alembic's target_metadata and migrate"
)

_LENT: WeakSet[Session] = WeakSet()
"""The sessions that handlers hold. One listener watches them all, because a listener per session is slow."""


def is_async(sessions: object) -> bool:
    """Return whether a factory makes async sessions. Raises `BarrierUseError` if it is not a session factory."""
    if isinstance(sessions, async_sessionmaker):
        return True
    session = sessions() if callable(sessions) else None  # covers sessionmaker(class_=AsyncSession); does not connect
    if not isinstance(session, Session | AsyncSession):
        raise BarrierUseError(
            f"sessions must be async_sessionmaker(engine) or sessionmaker(engine), got {type(sessions).__name__}"
        )
    return isinstance(session, AsyncSession)


def database_of(session: Session | AsyncSession) -> str:
    """Name the database of the barrier's tables, without the driver and the credentials. This does not connect."""
    url = session.get_bind(clause=BARRIER).engine.url
    if url.get_backend_name() == "sqlite":
        return f"sqlite:///{Path(url.database or ':memory:').resolve()}"
    return f"{url.get_backend_name()}://{url.query.get('host') or url.host or ''}:{url.port or 5432}/{url.database}"


def connection_of(session: Session) -> Connection:
    """Return the session's connection for the barrier's tables. Raises `BarrierUseError` if it is unsupported."""
    if not session.in_transaction():
        session.begin()  # for sessions with autobegin=False
    connection = session.connection(bind_arguments={"clause": BARRIER})
    check_database(connection.dialect.name)
    if _is_autocommit(connection):
        raise BarrierUseError(
            "this session's connection is in AUTOCOMMIT and cannot roll back: change the engine's isolation_level"
        )
    return connection


def commit_replicated(session: Session, connection: Connection) -> None:
    """Commit the session. Raises `UndecidedError` if the wait for a synchronous standby was cancelled."""
    if connection.dialect.name != "postgresql":
        session.commit()
        return
    execute = partial(_first_value, connection)
    waits: CancelledWaits | None = connection.info.get(CancelledWaits)
    if waits is None:
        waits = connection.info[CancelledWaits] = CancelledWaits(connection.connection.driver_connection, execute)
    waits.before_commit(execute)
    session.commit()
    waits.after_commit()


def _first_value(connection: Connection, sql: str) -> object:
    result = connection.exec_driver_sql(sql)
    return result.scalar() if result.returns_rows else None


class SessionStore(Store):
    """The barrier's tables on a sync session, or on the one behind an async session."""

    transaction_name = "barrier.transaction"
    lookup_name = "barrier.lookup"
    lookup_usage = "`return await barrier.lookup(sessions, ResponseType)`, without await if it is sync"
    allows_other_writes = True

    def __init__(self, session: Session, *, cancellable: bool = False) -> None:
        self.session, self.cancellable = session, cancellable
        self._open: Connection | None = None

    @property
    def _connection(self) -> Connection:
        if self._open is None:
            self._open = connection_of(self.session)
        return self._open

    @property
    def on_postgresql(self) -> bool:
        return self._connection.dialect.name == "postgresql"

    def busy_pool(self) -> Pool | None:
        """Return the pool, if this store may have to wait for it."""
        if self.session.in_transaction():
            return None
        bind = self.session.get_bind(clause=BARRIER)
        return bind.pool if isinstance(bind, Engine) and pools.may_be_exhausted(bind.pool) else None

    def wait_for_connection(self, limit_s: float) -> None:
        pool = self.busy_pool()
        if pool is not None and not pools.wait_for_free_connection(pool, limit_s):
            raise pool_exhausted()

    def translate_errors(self) -> AbstractContextManager[None]:
        return _translate_errors()

    def commit(self) -> None:
        """Commit, and discard the connection after any error.

        A failed commit can leave the transaction open, as on SQLite when a reader blocks it. The next call on that
        pooled connection would take the uncommitted rows for durable ones.
        """
        connection = self._connection
        self.release()
        try:
            commit_replicated(self.session, connection)
        except BaseException:
            if not connection.closed:
                connection.invalidate()
            raise

    def close(self) -> None:
        self.release()
        self.session.close()

    def release(self) -> None:
        """Allow commits again. A `scoped_session` gives the session to later calls."""
        self._open = None
        _LENT.discard(self.session)

    def lend(self) -> Connection:
        self._transaction = self.session.get_transaction()
        self._root = self._connection.get_transaction()
        _LENT.add(self.session)
        return self._connection

    def check_lent(self) -> None:
        if self.session.get_transaction() is not self._transaction or self._root is None or not self._root.is_active:
            raise BarrierUseError(
                "the session's transaction was ended inside the barrier's block by rollback(), close() or reset(): "
                "raise Rejected to undo everything, or use begin_nested() to undo a part"
            )

    def flush(self) -> None:
        self.session.flush()

    def _execute(self, sql: str, **values: object) -> Result:
        run = partial(statements.run_compiled, self._connection)
        return statements.execute(run, TABLES, sql, values, on_postgresql=self.on_postgresql)


class AsyncSessionStore:
    """An `AsyncStore` on an async session."""

    def __init__(self, session: AsyncSession) -> None:
        self.session, self._store = session, SessionStore(session.sync_session, cancellable=True)

    async def run(self, work: Callable[[Store], T]) -> T:
        return await self.session.run_sync(lambda _: work(self._store))

    async def claim(self, work: Callable[[Store], None], limit_s: float | None) -> bool:
        """Only PostgreSQL drivers can be cancelled. SQLite waits in a thread for its busy timeout (5 s by default).

        An abandoned wait would take the lock and never release it, so on SQLite `work` always runs to completion.
        """
        if self.session.get_bind(clause=BARRIER).dialect.name != "postgresql":
            await run_to_completion(self._run_when_connected(work, limit_s), name="amends-barrier-enter")
            return True
        timeout = asyncio.timeout(limit_s)
        try:
            async with timeout:
                await self._run_when_connected(work, limit_s)
        except TimeoutError:
            if not timeout.expired():
                raise
            return False
        return True

    async def _run_when_connected(self, work: Callable[[Store], None], limit_s: float | None) -> None:
        pool = self._store.busy_pool()
        if pool is not None and limit_s is not None:
            is_free = await pools.await_free_connection(pool, limit_s * POOL_WAIT_SHARE, self.session)
            if not is_free:
                raise pool_exhausted()
        await self.run(work)

    async def close(self) -> None:
        self._store.release()
        await self.session.close()


def _is_autocommit(connection: Connection) -> bool:
    driver = connection.connection.driver_connection
    if connection.dialect.name == "postgresql":
        # SQLAlchemy sets this on the DBAPI connection, also for asyncpg.
        return getattr(connection.connection.dbapi_connection, "autocommit", False) is True
    if getattr(driver, "in_transaction", False):
        return False  # the application issued BEGIN itself, as SQLAlchemy's SQLite documentation recommends
    return getattr(driver, "isolation_level", "") is None or getattr(driver, "autocommit", None) is True


@contextmanager
def _translate_errors() -> Generator[None]:
    try:
        yield
    except exc.TimeoutError as error:
        raise pool_exhausted() from error
    except exc.DBAPIError as error:
        translated = _translate(error)
        if translated is None:
            raise
        raise translated from error
    except Exception as error:
        # While connecting, asyncpg raises OS and server errors that SQLAlchemy does not wrap.
        if not (isinstance(error, OSError) or hasattr(error, "sqlstate")):
            raise
        raise unreachable(error) from error


def _translate(error: exc.DBAPIError) -> BaseException | None:
    driver = error.orig
    known = translate_driver_error(driver, create_tables=_CREATE_TABLES)
    if known is not None:
        return known
    connecting = isinstance(error, exc.OperationalError) and error.statement is None
    if error.connection_invalidated or connecting:
        return unreachable(error)
    return None


@event.listens_for(Session, "after_commit", insert=True)
def _end_coverage(session: Session) -> None:
    """What a later listener writes or raises is not part of the step's work."""
    step = current_step_or_none()
    if step is not None and step.state.answered and not session.in_nested_transaction():
        step.state.is_covered = False
        step.state.barrier_connection = None


@event.listens_for(Session, "before_commit")
def _forbid_commit(session: Session) -> None:
    # SQLAlchemy also fires this event when it releases a savepoint, which is allowed.
    if session in _LENT and not session.in_nested_transaction():
        raise BarrierUseError(
            "the barrier commits this session together with the response: leave the commit out "
            "(session.flush() and savepoints are allowed)"
        )
