"""The advisory lock that limits a PostgreSQL ledger to one process.

A dedicated connection holds the lock in an open transaction, which pins it to one server session behind a pooler. The
transaction has no id and keeps no snapshot, so it does not hold back vacuum.

A live process loses the lock if that connection ends. A watcher thread notices a closed connection at once and a dead
one on the next ping. The node then writes nothing, and so calls no participant:

* While the server is unreachable, writes raise `LedgerUnavailableError`.
* Once it is reachable, writes raise `NodeFencedError`. Another process may have taken the lock or migrated the schema,
  which the next incarnation checks when it opens the ledger.
"""

from __future__ import annotations

import selectors
import socket
import threading
import time
from typing import TYPE_CHECKING, Any

import structlog
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from amends_coordinator.ledger.sql.connection import startup_error
from amends_coordinator.ports.ledger import LedgerLockedError, LedgerUnavailableError, NodeFencedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection

    from amends_coordinator.ledger.sql.dialect import SqlDialect

LONGEST_RETRY_PAUSE_S = 1.0
ACQUIRE_TIMEOUT_S = 2.0
"""How long to wait for the lock. The server needs a moment to end the session of a process that just exited."""
POLL_INTERVAL_S = 0.05

# The schema is part of the key: two ledgers may share a database.
_KEY = "hashtextextended('amends ledger in ' || :schema, 0)"
_TAKE = text(f"SELECT pg_try_advisory_xact_lock({_KEY})")
_HOLDER = text(f"""
SELECT session.pid, session.application_name, coalesce(host(session.client_addr), 'a local socket')
FROM pg_locks JOIN pg_stat_activity AS session USING (pid)
WHERE locktype = 'advisory' AND granted AND session.datname = current_database()
    AND ((classid::bigint << 32) | objid::bigint) = {_KEY}
""")  # noqa: S608 - the key is the constant above
_PING = text("SELECT 1")

_log: Any = structlog.get_logger(__name__)


class AdvisoryLock:
    """The ledger's lock. `begin` starts the transaction that holds it and returns the ledger's schema."""

    def __init__(self, dialect: SqlDialect, begin: Callable[[Connection], str], *, ping_interval_s: float) -> None:
        self._dialect = dialect
        self._begin = begin
        self._engine = dialect.writer_engine()
        self._ping_interval_s = ping_interval_s
        self._connection: Connection | None = None
        self._watcher_thread: threading.Thread | None = None
        self._wake: socket.socket | None = None
        self._stopped = threading.Event()
        self._interrupt: Callable[[], None] | None = None
        self._lost: str | None = None
        self._server_is_back = False

    def acquire(self) -> None:
        try:
            connection = self._connection = self._engine.connect()
            self._take(connection)
        except DBAPIError as error:
            self.release()
            raise startup_error(self._dialect, error) from error
        except LedgerLockedError:
            self.release()
            raise
        self._interrupt = self._dialect.interrupter(connection)
        self._wake, woken = socket.socketpair()
        self._watcher_thread = threading.Thread(
            target=self._watch, args=(connection, woken), name="ledger-lock", daemon=True
        )
        self._watcher_thread.start()

    def _take(self, connection: Connection) -> None:
        key = {"schema": self._begin(connection)}
        end_s = time.monotonic() + ACQUIRE_TIMEOUT_S
        while not connection.execute(_TAKE, key).scalar_one():
            if time.monotonic() > end_s or self._stopped.wait(POLL_INTERVAL_S):
                row = connection.execute(_HOLDER, key).first()
                holder = "another session" if row is None else f"session {row[0]} ({row[1] or 'unnamed'}) from {row[2]}"
                raise LedgerLockedError(
                    f"the ledger is in use: {holder} holds the lock of {self._dialect.place}. "
                    "Stop that process, or give this one another ledger"
                )
        connection.execute(_PING)  # A statement with parameters keeps its snapshot until the next statement.

    def require_held(self) -> None:
        if self._lost is None:
            return
        if self._server_is_back:
            raise NodeFencedError(
                f"this process lost the lock of {self._dialect.place} ({self._lost}), so another one may have it"
            )
        raise LedgerUnavailableError(f"the ledger at {self._dialect.place} can't be used: {self._lost}; retry the call")

    def release(self) -> None:
        self._stopped.set()
        if self._wake is not None:
            self._wake.close()  # Wakes the thread.
        if self._interrupt is not None:
            self._interrupt()  # The thread may be blocked in a ping.
        if self._watcher_thread is not None:
            self._watcher_thread.join()
        connection, self._connection = self._connection, None
        if connection is not None:
            _end(connection)
        self._engine.dispose()

    # ---- everything below runs in the thread ----

    def _watch(self, connection: Connection, woken: socket.socket) -> None:
        """Ping until stopped. If the lock is lost, wait for the server to return."""
        driver_connection: Any = connection.connection.driver_connection  # SQLAlchemy does not type it.
        try:
            with woken, selectors.DefaultSelector() as selector:
                selector.register(driver_connection.fileno(), selectors.EVENT_READ)
                selector.register(woken, selectors.EVENT_READ)
                while not self._stopped.is_set():
                    selector.select(self._ping_interval_s)
                    connection.execute(_PING)
        except DBAPIError as error:
            if not self._stopped.is_set():
                self._lost = f"the connection that holds its lock is gone; {self._dialect.explain(error)}"
                _log.error("ledger lock lost", place=self._dialect.place, reason=self._lost)
                self._await_server()

    def _await_server(self) -> None:
        pause_s = LONGEST_RETRY_PAUSE_S / 16
        while not self._stopped.is_set():
            try:
                with self._engine.connect() as connection:
                    self._interrupt = self._dialect.interrupter(connection)
                    if self._stopped.is_set():
                        return
                    connection.execute(_PING)  # A pooler accepts connections while the server is down.
            except DBAPIError:
                self._stopped.wait(pause_s)
                pause_s = min(2 * pause_s, LONGEST_RETRY_PAUSE_S)
            else:
                self._server_is_back = True
                return


def _end(connection: Connection) -> None:
    try:
        connection.invalidate()
        connection.close()
    except DBAPIError as error:
        _log.debug("ledger lock's connection was gone already", error=type(error).__name__)
