"""Queues a session's events, and inserts them as the last statement of its transaction.

PostgreSQL assigns ids before the commit, so a higher id can become visible first. To keep each key in order, a
transaction takes a transaction-level advisory lock per key before it inserts. It locks in sorted order and writes
nothing else afterwards, which prevents deadlocks. SQLite has a single writer and needs no locks.

An event waits with the innermost savepoint, and moves outwards each time one is released. However else a savepoint
ends, its events end with it. The session has no hook that follows all its listeners and flushes, so `before_commit`
only schedules the insert, and `binds.CommitOrder` runs it when the connections are about to commit.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import BigInteger, Connection, bindparam, event, func, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from amends._shared import engine_events
from amends._storage.barrier.errors import UNDEFINED_TABLE, sqlstate_of, warn_once
from amends._storage.outbox.errors import OutboxUseError
from amends._storage.outbox.store import wake_relays
from amends.barrier import binds
from amends.outbox.tables import OUTBOX, RELAY

if TYPE_CHECKING:
    from collections.abc import Mapping

    from sqlalchemy import Engine, Executable, RootTransaction
    from sqlalchemy.orm import ORMExecuteState, SessionTransaction

    from amends._storage.outbox.rows import Row

DATABASES = ("postgresql", "sqlite")

_ENDED = "This transaction has ended. Publish before the commit, not in an after_commit listener."
_INSERT = OUTBOX.insert().execution_options(amends_outbox=True)
_WRITE = OUTBOX.delete()
ROUTING = {"clause": _WRITE}
"""Selects the engine for writes to the outbox, also for a statement that names no table or does not write."""

_ROWS: WeakKeyDictionary[SessionTransaction, list[Row]] = WeakKeyDictionary()
"""The queued events of each transaction and savepoint. A transaction has an entry if any of its savepoints has."""
_RELEASED: WeakSet[SessionTransaction] = WeakSet()
_COMMITTING: WeakSet[SessionTransaction] = WeakSet()
"""The transactions that have begun a commit or a savepoint's release. No hook tells if a listener then refused it."""
_UNWRITTEN: WeakKeyDictionary[RootTransaction, list[Row]] = WeakKeyDictionary()
"""The events in each of the application's own transactions that only a session's `commit` would insert."""


def add(session: Session, row: Row) -> None:
    """Queue a row for the session's current transaction."""
    bind = check_database(session)
    transaction = session.get_transaction() or session.begin()
    if transaction in _COMMITTING and not transaction.is_active:
        raise OutboxUseError(_ENDED)

    rows = _ROWS.setdefault(transaction, [])
    _innermost_rows(session).append(row)

    outer = bind.get_transaction() if isinstance(bind, Connection) else None
    if outer is not None and session.join_transaction_mode != "create_savepoint":  # Closing would undo the work too.
        _UNWRITTEN[outer] = rows

    # `_before_commit` has run before any listener that publishes.
    if transaction in _COMMITTING and session.is_active and _can_query(bind):
        _schedule_write(session, rows)


def _can_query(bind: Engine | Connection) -> bool:
    """An async session queries only in a child greenlet. Its listeners run in one, and a coroutine does not."""
    if not bind.dialect.is_async:
        return True

    # A sync application may lack greenlet, which also ships no stubs.
    import greenlet  # type: ignore[import-untyped]

    return greenlet.getcurrent().parent is not None


def _innermost_rows(session: Session) -> list[Row]:
    transaction = session.get_nested_transaction() or session.get_transaction()
    assert transaction is not None
    return _ROWS.setdefault(transaction, [])


def _schedule_write(session: Session, rows: list[Row]) -> None:
    """Prepare the insert while the session still accepts statements. This locks nothing, and `rows` may still grow."""
    order = binds.commit_order(session)
    if order.final_write is not None:
        return

    connection = session.connection(bind_arguments=dict(ROUTING))
    if binds.is_autocommit(connection):
        warn_once(
            "this session's connection is in AUTOCOMMIT, so outbox events are not atomic with its work: change the "
            "engine's isolation_level"
        )

    order.final_write = partial(_write, connection, *_intercept_insert(session), rows)
    order.commit_last(connection)


class _Intercepted(Exception):
    """Stops a statement before it reaches the database."""


def _intercept_insert(session: Session) -> tuple[Executable, Mapping[str, Any]]:
    """Return the insert and its options after the session's `do_orm_execute` listeners, which may choose a schema."""
    statement: Executable = _INSERT
    options: dict[str, Any] = {}

    def intercept(state: ORMExecuteState) -> None:
        nonlocal statement
        if state.execution_options.get("amends_outbox"):  # An earlier listener may run a statement of its own.
            statement = state.statement
            options.update(state.local_execution_options)
            raise _Intercepted

    event.listen(session, "do_orm_execute", intercept)
    try:
        with suppress(_Intercepted):
            session.execute(_INSERT, bind_arguments=dict(ROUTING))
    finally:
        event.remove(session, "do_orm_execute", intercept)
    return statement, options


def _write(connection: Connection, statement: Executable, options: Mapping[str, Any], rows: list[Row]) -> None:
    """Lock the keys, and move the rows to the table."""
    if not rows:
        return

    if connection.dialect.name == "postgresql":
        for lock in sorted({_lock(row["key"]) for row in rows}):
            connection.execute(select(func.pg_advisory_xact_lock(bindparam("lock", lock, BigInteger))))

    try:
        connection.execute(statement, rows, execution_options=options)
    except DBAPIError as problem:
        if (meaning := translate_error(problem)) is problem:
            raise
        raise meaning from problem
    rows.clear()


def translate_error(problem: Exception) -> Exception:
    """Translate a missing-table error into an `OutboxUseError`. Return other errors unchanged."""
    if not isinstance(problem, DBAPIError):
        return problem
    message = str(problem.orig)
    undefined = sqlstate_of(problem.orig) == UNDEFINED_TABLE or "no such table" in message
    if not (undefined and OUTBOX.name in message):
        return problem
    return OutboxUseError(
        f"Table {OUTBOX.name} or {RELAY.name} is missing. Run outbox.TABLES.create_all(engine), "
        "or add outbox.TABLES to Alembic's target_metadata and migrate."
    )


def check_database(session: Session) -> Engine | Connection:
    """Return the session's bind for the outbox. Raises `OutboxUseError` if it is missing or not supported."""
    bind = binds.bind_for(session, _WRITE, OutboxUseError)
    if bind.dialect.name not in DATABASES:
        raise OutboxUseError(f"The outbox supports only PostgreSQL and SQLite, got {bind.dialect.name!r}")
    return bind


def _lock(key: str) -> int:
    """Hash a key to a 64-bit advisory lock id."""
    digest = hashlib.sha256(f"amends_outbox/{key}".encode()).digest()
    return int.from_bytes(digest[:8], "big", signed=True)


def _warn_of_outer_commit(connection: Connection) -> None:
    """This is not refused, because the session may still commit its events, or may have dropped their work too."""
    outer = connection.get_transaction()
    if outer is not None and _UNWRITTEN.get(outer):
        warn_once(
            "a Connection committed without its session's outbox events, so they may be lost: call session.commit() "
            "first"
        )


engine_events.listen(commit=_warn_of_outer_commit)


# These listeners run before the application's, which may publish or raise.


@event.listens_for(Session, "before_commit", insert=True)
def _before_commit(session: Session) -> None:
    """Savepoints count too: a commit that finds one open looks like its release."""
    transaction = session.get_transaction()
    assert transaction is not None
    _COMMITTING.add(transaction)
    if transaction in _ROWS:
        _schedule_write(session, _ROWS[transaction])


@event.listens_for(Session, "after_commit", insert=True)
def _after_commit(session: Session) -> None:
    if (savepoint := session.get_nested_transaction()) is not None:
        _RELEASED.add(savepoint)
        return

    transaction = session.get_transaction()
    if transaction is not None and transaction in _ROWS:
        binds.commit_order(session).finish()
        if _ROWS[transaction]:
            raise OutboxUseError(_ENDED)
        wake_relays()


@event.listens_for(Session, "after_transaction_end", insert=True)
def _after_end(session: Session, ended: SessionTransaction) -> None:
    if ended in _RELEASED and ended in _ROWS:
        _innermost_rows(session).extend(_ROWS.pop(ended))


@event.listens_for(Session, "after_soft_rollback")
def _after_rollback(_session: Session, ended: SessionTransaction) -> None:
    """An outer transaction needs no warning of these events."""
    _ROWS.pop(ended, []).clear()
