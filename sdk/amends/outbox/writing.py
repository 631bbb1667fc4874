"""Inserts a session's pending events just before its commit.

PostgreSQL assigns ids before the commit, so a higher id can become visible first. To keep each key in order, a
transaction takes a transaction-level advisory lock per key before it inserts. It locks in sorted order and takes no
other locks afterwards, which prevents deadlocks. SQLite has a single writer and needs no locks.

Each pending event remembers its enclosing savepoints, and a rollback of any of them discards it. An event that a
listener publishes during the commit is inserted at once, because no later hook could do that.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, cast
from weakref import WeakSet

from sqlalchemy import BigInteger, Connection, bindparam, event, func, insert, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from amends._storage.barrier.errors import UNDEFINED_TABLE, sqlstate_of, warn_once
from amends._storage.outbox.errors import OutboxUseError
from amends._storage.outbox.store import wake_relays
from amends.barrier import binds
from amends.outbox.tables import OUTBOX, RELAY

if TYPE_CHECKING:
    from collections.abc import Iterable

    from sqlalchemy import Engine, RootTransaction
    from sqlalchemy.orm import SessionTransaction

    from amends._storage.outbox.rows import Row

DATABASES = ("postgresql", "sqlite")

_INFO = "amends_outbox"
_WRITTEN = "amends_outbox_written"
_WRITE = OUTBOX.delete()
ROUTING = {"clause": _WRITE}
"""Selects the engine for writes to the outbox, also for a statement that names no table or does not write."""

_COMMITTING: WeakSet[SessionTransaction] = WeakSet()
_UNWRITTEN: WeakSet[RootTransaction] = WeakSet()
"""The application's own transactions in which a session has events that only its `commit` would insert."""


class _Pending:
    """A session's uncommitted events."""

    __slots__ = ("ending", "outer", "rows")

    def __init__(self) -> None:
        self.rows: list[tuple[Row, tuple[SessionTransaction, ...]]] = []
        self.outer: RootTransaction | None = None  # of a session that is bound to a Connection
        self.ending: SessionTransaction | None = None  # the savepoint that was innermost when a commit began


def add(session: Session, row: Row) -> None:
    """Queue a row for the session's current transaction."""
    bind = check_database(session)
    transaction = session.get_transaction() or session.begin()
    if transaction in _COMMITTING:
        _add_during_commit(session, row)
        return
    pending = _pending(session)
    pending.rows.append((row, _enclosing(session)))
    outer = bind.get_transaction() if isinstance(bind, Connection) else None
    if outer is not None and session.join_transaction_mode != "create_savepoint":  # Closing would undo the work too.
        pending.outer = outer
        _UNWRITTEN.add(outer)
        if not event.contains(bind, "commit", _warn_of_outer_commit):
            event.listen(bind, "commit", _warn_of_outer_commit)


def _add_during_commit(session: Session, row: Row) -> None:
    if not session.is_active:
        raise OutboxUseError("This transaction has ended. Publish before the commit, not in an after_commit listener.")
    write(session, [*_take_rows(session), row])


def write(session: Session, rows: Iterable[Row]) -> None:
    """Lock the keys and insert the rows. Call this just before the commit."""
    rows = list(rows)
    connection = session.connection(bind_arguments=dict(ROUTING))
    binds.commit_order(session).commit_last(connection)
    if binds.is_autocommit(connection):
        warn_once(
            "this session's connection is in AUTOCOMMIT, so outbox events are not atomic with its work: change the "
            "engine's isolation_level"
        )
    if connection.dialect.name == "postgresql":
        for lock in sorted({_lock(row["key"]) for row in rows}):
            connection.execute(select(func.pg_advisory_xact_lock(bindparam("lock", lock, BigInteger))))
    try:
        session.execute(insert(OUTBOX), rows, bind_arguments=ROUTING)
    except DBAPIError as problem:
        if (meaning := translate_error(problem)) is problem:
            raise
        raise meaning from problem
    session.info[_WRITTEN] = True


def translate_error(problem: Exception) -> Exception:
    """Translate a missing-table error into an `OutboxUseError`. Return other errors unchanged."""
    if not isinstance(problem, DBAPIError):
        return problem
    text = str(problem.orig)
    undefined = sqlstate_of(problem.orig) == UNDEFINED_TABLE or "no such table" in text
    if not (undefined and OUTBOX.name in text):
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


def _pending(session: Session) -> _Pending:
    """Return the session's pending events, installing the listeners on first use."""
    pending = cast("_Pending | None", session.info.get(_INFO))
    if pending is None:
        pending = _Pending()
        session.info[_INFO] = pending
        event.listen(session, "before_commit", _before_commit)
        event.listen(session, "after_soft_rollback", _after_rollback)
        event.listen(session, "after_transaction_end", _after_end)
    return pending


def _enclosing(session: Session) -> tuple[SessionTransaction, ...]:
    """Return the open savepoints and the transaction, innermost first."""
    transaction = session.get_nested_transaction() or session.get_transaction()
    transactions: list[SessionTransaction] = []
    while transaction is not None:
        transactions.append(transaction)
        transaction = transaction.parent
    return tuple(transactions)


def _before_commit(session: Session) -> None:
    pending = _pending(session)
    savepoint = session.get_nested_transaction()
    if savepoint is not None:
        # A second call for one savepoint means that its parent is committing. SQLAlchemy does not call again for the
        # outer transaction, so the work would commit without its events.
        if pending.ending is savepoint and pending.rows:
            raise OutboxUseError(
                "Cannot commit outbox events while a savepoint is still open. "
                "Commit or roll back the result of begin_nested() first."
            )
        pending.ending = savepoint
        return
    if pending.rows:
        session.flush()
    if rows := _take_rows(session):  # A listener of the flush may have inserted them with its own.
        write(session, rows)


def _take_rows(session: Session) -> list[Row]:
    pending = cast("_Pending | None", session.info.get(_INFO))
    if pending is None:
        return []
    rows = [row for row, _ in pending.rows]
    pending.rows = []
    if pending.outer is not None:
        _UNWRITTEN.discard(pending.outer)
    return rows


@event.listens_for(Session, "before_commit", insert=True)
def _note_commit(session: Session) -> None:
    transaction = session.get_transaction()
    if transaction is not None and not session.in_nested_transaction():
        _COMMITTING.add(transaction)


def _warn_of_outer_commit(connection: Connection) -> None:
    """This is not refused, because the session may still commit its events, or may have dropped their work too."""
    if connection.get_transaction() in _UNWRITTEN:
        warn_once(
            "a Connection committed without its session's outbox events, so they may be lost: call session.commit() "
            "first"
        )


@event.listens_for(Session, "after_commit")
def _after_commit(session: Session) -> None:
    if session.info.pop(_WRITTEN, False):
        wake_relays()


def _after_rollback(session: Session, ended: SessionTransaction) -> None:
    pending = _pending(session)
    pending.rows = [(row, enclosing) for row, enclosing in pending.rows if ended not in enclosing]
    if not pending.rows:
        _take_rows(session)


def _after_end(session: Session, ended: SessionTransaction) -> None:
    pending = _pending(session)
    pending.ending = None
    if ended.parent is None:
        pending.rows = []
