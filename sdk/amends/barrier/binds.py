"""Finds the connection on which a session writes one of our tables, and commits that connection last.

A session with several binds commits its connections in no defined order. If the barrier's row or an outbox event were
committed first, it could claim work whose commit then fails.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from sqlalchemy import event
from sqlalchemy.orm import Session

if TYPE_CHECKING:
    from sqlalchemy import Connection, Delete, Engine, RootTransaction, Update
    from sqlalchemy.orm import SessionTransaction


def bind_for(session: Session, write: Update | Delete, error: type[Exception]) -> Engine | Connection:
    """Return the session's bind for a write. This does not connect. Raises `error` if there is none."""
    try:
        return session.get_bind(clause=write)
    except Exception as problem:
        raise error(
            f"this session has no database for the table {write.table.description} ({type(problem).__name__}): give it "
            "a default engine, as in sessionmaker(engine, binds=...), or let get_bind() route UPDATE and "
            "DELETE without a mapper. In place of a ShardedSession, use a plain session for the shard"
        ) from problem


def is_autocommit(connection: Connection) -> bool:
    """Return whether each statement commits at once."""
    driver = connection.connection.driver_connection
    if connection.dialect.name == "postgresql":
        # SQLAlchemy sets this on the DBAPI connection, also for asyncpg.
        return getattr(connection.connection.dbapi_connection, "autocommit", False) is True
    if getattr(driver, "in_transaction", False):
        return False  # the application issued BEGIN itself, as SQLAlchemy's SQLite documentation recommends
    return getattr(driver, "isolation_level", "") is None or getattr(driver, "autocommit", None) is True


class CommitOrder:
    """The transactions that one transaction of a session has begun, one per connection."""

    def __init__(self) -> None:
        self.transactions: list[RootTransaction] = []
        self._last: Connection | None = None

    def add(self, transaction: RootTransaction) -> None:
        """Record a transaction that the session has begun."""
        self.transactions.append(transaction)
        self._listen()

    def commit_last(self, connection: Connection) -> None:
        """Commit this connection only after the others have committed. The first call wins."""
        if self._last is None:
            self._last = connection
            self._listen()

    def _listen(self) -> None:
        """A listener is slow, and a single connection needs none."""
        if self._last is not None and len(self.transactions) > 1:
            event.listen(self._last, "commit", self._commit_others, once=True)

    def _commit_others(self, last: Connection) -> None:
        """Commit through the driver. The session's own commit of those connections then finds nothing to do."""
        try:
            for transaction in self.transactions:
                if transaction.is_active and transaction.connection is not last:
                    transaction.connection.connection.commit()
        except BaseException:
            last.invalidate()  # SQLAlchemy does not roll back after a failed commit.
            raise


_ORDERS: WeakKeyDictionary[SessionTransaction, CommitOrder] = WeakKeyDictionary()


def commit_order(session: Session) -> CommitOrder:
    """Return the order of the session's open transaction."""
    transaction = session.get_transaction()
    assert transaction is not None
    return _ORDERS.setdefault(transaction, CommitOrder())


@event.listens_for(Session, "after_begin")
def _on_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    root = connection.get_transaction()
    if transaction.parent is None and root is not None:
        commit_order(session).add(root)
