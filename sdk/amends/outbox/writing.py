"""Inserts a session's pending events just before its commit.

PostgreSQL assigns ids before the commit, so a higher id can become visible first. To keep each key in order, a
transaction takes a transaction-level advisory lock per key before it inserts. It locks in sorted order and takes no
other locks afterwards, which prevents deadlocks. SQLite has a single writer and needs no locks.

Each pending event remembers its enclosing savepoints, and a rollback of any of them discards it.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, cast

from sqlalchemy import BigInteger, bindparam, event, func, insert, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from amends._storage.barrier.errors import UNDEFINED_TABLE, sqlstate_of
from amends._storage.outbox.errors import OutboxUseError
from amends._storage.outbox.store import wake_relays
from amends.outbox.tables import OUTBOX, RELAY

if TYPE_CHECKING:
    from collections.abc import Iterable

    from sqlalchemy.orm import SessionTransaction

    from amends._storage.outbox.rows import Row

DATABASES = ("postgresql", "sqlite")

_INFO = "amends_outbox"


class _Pending:
    """A session's uncommitted events."""

    __slots__ = ("ending", "rows", "written")

    def __init__(self) -> None:
        self.rows: list[tuple[Row, tuple[SessionTransaction, ...]]] = []
        self.written = False
        self.ending: SessionTransaction | None = None  # the savepoint that was innermost when a commit began


def add(session: Session, row: Row) -> None:
    """Queue a row for the session's current transaction."""
    check_database(session)
    pending = _pending(session)
    if session.get_transaction() is None:
        session.begin()
    pending.rows.append((row, _enclosing(session)))


def write(session: Session, rows: Iterable[Row]) -> None:
    """Lock the keys and insert the rows. Call this just before the commit."""
    rows = list(rows)
    session.flush()
    if session.get_bind(clause=OUTBOX).dialect.name == "postgresql":
        for lock in sorted({_lock(row["key"]) for row in rows}):
            session.execute(select(func.pg_advisory_xact_lock(bindparam("lock", lock, BigInteger))))
    try:
        session.execute(insert(OUTBOX), rows)
    except DBAPIError as problem:
        if (meaning := translate_error(problem)) is problem:
            raise
        raise meaning from problem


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


def check_database(session: Session) -> None:
    """Raise `OutboxUseError` if the session's database is not supported."""
    name = session.get_bind(clause=OUTBOX).dialect.name
    if name not in DATABASES:
        raise OutboxUseError(f"The outbox supports only PostgreSQL and SQLite, got {name!r}")


def _lock(key: str) -> int:
    """Hash a key to a 64-bit advisory lock id."""
    return int.from_bytes(hashlib.sha256(f"amends_outbox/{key}".encode()).digest()[:8], "big", signed=True)


def _pending(session: Session) -> _Pending:
    """Return the session's pending events, installing the listeners on first use."""
    found = cast("_Pending | None", session.info.get(_INFO))
    if found is not None:
        return found
    session.info[_INFO] = made = _Pending()
    event.listen(session, "before_commit", _before_commit)
    event.listen(session, "after_commit", _after_commit)
    event.listen(session, "after_soft_rollback", _after_rollback)
    event.listen(session, "after_transaction_end", _after_end)
    return made


def _enclosing(session: Session) -> tuple[SessionTransaction, ...]:
    """Return the open savepoints and the transaction, innermost first."""
    transaction = session.get_nested_transaction() or session.get_transaction()
    found: list[SessionTransaction] = []
    while transaction is not None:
        found.append(transaction)
        transaction = transaction.parent
    return tuple(found)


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
    rows, pending.rows = [row for row, _ in pending.rows], []
    if rows:
        write(session, rows)
        pending.written = True


def _after_commit(session: Session) -> None:
    if not session.in_nested_transaction() and _pending(session).written:
        wake_relays()


def _after_rollback(session: Session, ended: SessionTransaction) -> None:
    pending = _pending(session)
    pending.rows = [(row, enclosing) for row, enclosing in pending.rows if ended not in enclosing]


def _after_end(session: Session, ended: SessionTransaction) -> None:
    pending = _pending(session)
    pending.ending = None
    if ended.parent is None:
        pending.rows, pending.written = [], False
