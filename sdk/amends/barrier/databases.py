"""Checks the participant's database connection, limits lock waits, and translates driver errors."""

from __future__ import annotations

import asyncio
import logging
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING

from sqlalchemy import exc
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session

from amends.barrier import statements
from amends.barrier.claims import GuardedCall
from amends.barrier.errors import BarrierUseError, UndecidedError
from amends.barrier.replication import commit_replicated
from amends.barrier.statements import DIALECTS
from amends.barrier.tables import BARRIER
from amends.participant._dispatch.concurrency import run_to_completion
from amends.participant.errors import TryLater

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from sqlalchemy import Connection

log = logging.getLogger("amends.barrier")

UNDEFINED_TABLE = "42P01"
READ_ONLY_TRANSACTION = "25006"
CONFLICTS = frozenset({"55P03", "40001", "40P01"})  # lock timeout, serialization failure, deadlock
PREPARED_STATEMENT_ERRORS = frozenset({"42P05", "26000"})  # already exists, does not exist
SQLITE_BUSY = 5

REPLY_MARGIN_S = 0.1
"""A lock wait ends this long before the deadline, so the reply arrives. It is at most a quarter of the time left."""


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


def connection_of(session: Session) -> Connection:
    """Return the session's connection for the barrier's tables. Raises `BarrierUseError` if it is unsupported."""
    if not session.in_transaction():
        session.begin()  # for sessions with autobegin=False
    connection = session.connection(bind_arguments={"clause": BARRIER})
    if connection.dialect.name not in DIALECTS:
        raise BarrierUseError(
            f"the barrier supports PostgreSQL and SQLite, not {connection.dialect.name}; to implement it for another "
            "database, see docs/reference/barrier-protocol.md"
        )
    if _is_autocommit(connection):
        raise BarrierUseError(
            "this session's connection is in AUTOCOMMIT and cannot roll back: change the engine's isolation_level"
        )
    return connection


def commit(session: Session) -> None:
    """Commit, and discard the connection after any error. Raises `UndecidedError` if a standby may lack the commit.

    A failed commit can leave the transaction open, as on SQLite when a reader blocks it. The next call on that pooled
    connection would take the uncommitted rows for durable ones.
    """
    connection = connection_of(session)
    try:
        commit_replicated(session, connection)
    except BaseException:
        if not connection.closed:
            connection.invalidate()
        raise


def _is_autocommit(connection: Connection) -> bool:
    driver = connection.connection.driver_connection
    if connection.dialect.name == "postgresql":
        # SQLAlchemy sets this on the DBAPI connection, also for asyncpg.
        return getattr(connection.connection.dbapi_connection, "autocommit", False) is True
    if getattr(driver, "in_transaction", False):
        return False  # the application issued BEGIN itself, as SQLAlchemy's SQLite documentation recommends
    return getattr(driver, "isolation_level", "") is None or getattr(driver, "autocommit", None) is True


@contextmanager
def translate_errors() -> Generator[None]:
    """Translate database errors. Use it only while the call has done no work and committed nothing.

    Raises:
        BarrierUseError: the tables are missing, or the engine is misconfigured.
        UndecidedError: a concurrent transaction conflicts with this one.
        TryLater: the database is unavailable.
    """
    try:
        yield
    except exc.TimeoutError as error:
        log.warning("refused a call because the database connection pool is exhausted: %s", error)
        raise TryLater("no connection to the participant's database became free") from error
    except exc.DBAPIError as error:
        translated = _translate(error)
        if translated is None:
            raise
        raise translated from error
    except Exception as error:
        # While connecting, asyncpg raises OS and server errors that SQLAlchemy does not wrap.
        if not (isinstance(error, OSError) or hasattr(error, "sqlstate")):
            raise
        raise _unreachable(error) from error


def _translate(error: exc.DBAPIError) -> BaseException | None:
    driver = error.orig
    sqlstate = getattr(driver, "sqlstate", None) or getattr(driver, "pgcode", None)
    if sqlstate == UNDEFINED_TABLE or "no such table: amends_barrier" in str(driver):
        return BarrierUseError(
            "this database has no table amends_barrier or amends_barrier_horizon: create them with "
            "barrier.TABLES.create_all(engine), or add barrier.TABLES to Alembic's target_metadata and migrate"
        )
    if sqlstate in PREPARED_STATEMENT_ERRORS:
        return BarrierUseError(
            "the driver's prepared statements do not work through this connection pooler: set max_prepared_statements "
            "in PgBouncer 1.21 or later, or disable them (psycopg: connect_args={'prepare_threshold': None})"
        )
    if sqlstate == READ_ONLY_TRANSACTION:  # a standby, as during a failover
        return TryLater("the participant's database is read-only")
    if sqlstate in CONFLICTS:
        return UndecidedError(
            "a copy of this call is running or has just finished, so this call did not run; retry later"
        )
    if getattr(driver, "sqlite_errorcode", 0) & 0xFF == SQLITE_BUSY:
        return UndecidedError("another writer holds the database, so this call did not run; retry later")
    connecting = isinstance(error, exc.OperationalError) and error.statement is None
    if error.connection_invalidated or connecting:
        return _unreachable(error)
    return None


def _unreachable(error: Exception) -> TryLater:
    log.warning("refused a call because the database can't be reached: %r", error)
    return TryLater("the participant's database can't be reached")


def limit_lock_wait(connection: Connection, call: GuardedCall) -> None:
    """Set a lock timeout for a sync handler, because its thread cannot be cancelled."""
    limit_s = _wait_limit_s(call)
    if call.served.threaded and limit_s is not None:
        statements.set_lock_timeout(connection, timedelta(seconds=limit_s))


async def run_within_deadline(call: GuardedCall, session: AsyncSession, work: Callable[[Session], None]) -> None:
    """Run `work`, which may wait for a lock. Near the deadline, cancel it and raise `UndecidedError`.

    Only PostgreSQL drivers can be cancelled. SQLite waits in a thread for its busy timeout (5 s by default). An
    abandoned wait would take the lock and never release it, so on SQLite `work` always runs to completion.
    """
    if session.get_bind(clause=BARRIER).dialect.name != "postgresql":
        return await run_to_completion(session.run_sync(work), name="amends-barrier-enter")
    timeout = asyncio.timeout(_wait_limit_s(call))
    try:
        async with timeout:
            return await session.run_sync(work)
    except TimeoutError as error:
        if not timeout.expired():
            raise
        raise UndecidedError(
            f"timed out claiming key {call.step.key}: a copy of this call is running, or the database is slow"
        ) from error


def _wait_limit_s(call: GuardedCall) -> float | None:
    remaining_s = call.step.time_remaining()
    return None if remaining_s is None else max(remaining_s - min(REPLY_MARGIN_S, remaining_s / 4), 0.001)
