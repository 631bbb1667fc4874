"""SQLite as a dialect of the ledger: one file, one writer at a time, and a lock file beside it.

One process per ledger: a lock that the operating system takes back when its holder dies, however it dies."""

from __future__ import annotations

import contextlib
import fcntl
import os
import sqlite3
import stat
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from sqlalchemy import create_engine, event
from sqlalchemy.dialects.sqlite import insert as sqlite_insert
from sqlalchemy.dialects.sqlite.base import SQLiteCompiler
from sqlalchemy.exc import DataError, DBAPIError, IntegrityError, InterfaceError, NotSupportedError, ProgrammingError
from sqlalchemy.pool import NullPool, QueuePool

from amends_coordinator.ledger.sql.dialect import Fault
from amends_coordinator.ledger.sql.instants import instant_to_text
from amends_coordinator.ledger.sql.sqlite import direct
from amends_coordinator.ledger.sql.sqlite.direct import RowByRow
from amends_coordinator.ports.ledger import LedgerLockedError, LedgerSchemaError, LedgerUnavailableError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from sqlalchemy import Connection, Engine, FromClause, Insert, Table
    from sqlalchemy.engine import URL, Dialect

    from amends_coordinator.core.model.ids import Instant
    from amends_coordinator.ledger.sql.dialect import Lock, ManyRows

_SQLITE_REASONS = {
    "SQLITE_BUSY": "another process keeps writing to the file",
    "SQLITE_CANTOPEN": "the file can't be opened",
    "SQLITE_CORRUPT": "the file is damaged",
    "SQLITE_FULL": "the disk is full",
    "SQLITE_IOERR": "reading or writing the file failed",
    "SQLITE_LOCKED": "another connection keeps the table",
    "SQLITE_NOTADB": "the file is not a SQLite database",
    "SQLITE_READONLY": "the file is not writable",
}


_TEXT = partial(str, encoding="utf-8", errors="surrogateescape")
"""Makes a text of its bytes. SQLite keeps whatever is put into a column, and by itself Python ends a whole question at
bytes that are no UTF-8: one such value would keep the sagas of everybody else from being claimed.
"""


class _Compiler(SQLiteCompiler):
    """Lets a statement name the index that it is to be answered by."""

    def get_from_hint_text(self, table: FromClause, text: str | None) -> str | None:
        """SQLAlchemy leaves hints out for SQLite, which has one: INDEXED BY."""
        return text


class SqliteDialect:
    """SQLite in a file, in WAL mode, with every commit on disk before it counts.

    Args:
        url: `sqlite:///path`.
        busy_timeout_ms: how long one statement waits for another process that writes to the file.
        connect_arguments: given to `sqlite3.connect` as they are.
    """

    noun = "file"
    quarantine_s = 0.0  # Only a dead process loses a file lock.
    answer_bound_s = float("inf")  # There is no network, and lock waits time out.
    is_cheap_by_column = True  # SQLite updates only the indexes of the columns that a statement writes.
    upgrades_on_open = True  # The coordinator creates the file, so its users never have to run `amends migrate`.

    def __init__(
        self, url: URL, *, busy_timeout_ms: int = 2_000, connect_arguments: Mapping[str, object] | None = None
    ) -> None:
        self._url = url
        self._busy_timeout_ms = busy_timeout_ms
        self._connect_arguments = dict(connect_arguments or {})
        self.path = Path(url.database or "")
        self.place = str(self.path)

    def cutter(self, connection: Connection) -> Callable[[], None]:
        """Nothing leads anywhere."""
        del connection
        return lambda: None

    def check_location(self, *, must_exist: bool) -> None:
        try:
            is_directory = stat.S_ISDIR(self.path.stat().st_mode)
        except FileNotFoundError:
            if must_exist:  # Connecting would create an empty file.
                raise LedgerSchemaError(f"there is no ledger at {self.place}: run `amends migrate`") from None
            return
        except OSError as error:
            problem = error.strerror
        else:
            if not is_directory and os.access(self.path, os.R_OK | os.W_OK):
                return
            problem = "it is a directory, not a file" if is_directory else "no permission to read and write the file"
        raise LedgerSchemaError(f"the ledger at {self.place} can't be used: {problem}; fix that or use another file")

    def prepare_database(self, connection: Connection, *, create: bool) -> None:
        """Any SQLite file can hold a ledger."""

    def lock(self) -> Lock:
        """Lock a file beside the database. All symbolic links to the database share that lock."""
        return FileLock(Path(f"{os.path.realpath(self.path)}.lock"))

    def writer_engine(self) -> Engine:
        """See the protocol."""
        engine = create_engine(
            self._url, poolclass=NullPool, hide_parameters=True, connect_args=self._connect_arguments
        )
        event.listen(engine, "connect", self._prepare_writer)
        return engine

    def reader_engine(self, connections: int) -> Engine:
        """See the protocol."""
        engine = create_engine(
            self._url, poolclass=QueuePool, pool_size=connections, max_overflow=0, hide_parameters=True
        )
        engine.dialect.statement_compiler = _Compiler
        event.listen(engine, "connect", self._prepare_reader)
        return engine

    def begin_write(self, connection: Connection) -> None:
        """Take the write lock at once: a transaction that asks for it later can be refused in its middle."""
        direct.execute(connection, "BEGIN IMMEDIATE")

    def begin_read(self, connection: Connection) -> None:
        """See the protocol."""
        connection.exec_driver_sql("BEGIN")

    def commit(self, connection: Connection) -> None:
        """See the protocol."""
        direct.commit(connection)

    def roll_back(self, connection: Connection) -> None:
        """See the protocol."""
        direct.roll_back(connection)

    def insert_new(self, table: Table) -> Insert:
        """See the protocol."""
        return sqlite_insert(table).on_conflict_do_nothing()

    def insert_or_update(self, table: Table, *, key: Sequence[str], changed: Sequence[str]) -> Insert:
        """See the protocol."""
        statement = sqlite_insert(table)
        return statement.on_conflict_do_update(
            index_elements=list(key), set_={name: statement.excluded[name] for name in changed}
        )

    def instant(self, value: Instant | None) -> object:
        """See the protocol."""
        return None if value is None else instant_to_text(value)

    def wait_briefly(self, connection: Connection) -> None:
        """There are no row locks to wait for."""

    def many_rows(self, compiler: Dialect) -> ManyRows:
        """One execution per row: there is no round trip that it could save."""
        return RowByRow(self, compiler)

    def judge(self, error: DBAPIError) -> Fault:
        """See the protocol."""
        refused = (DataError, IntegrityError, InterfaceError, NotSupportedError, ProgrammingError)
        return Fault.DATA if isinstance(error, refused) else Fault.UNAVAILABLE

    def explain(self, error: DBAPIError) -> str:
        """See the protocol."""
        name = getattr(error.orig, "sqlite_errorname", "") or ""
        known = next((reason for start, reason in _SQLITE_REASONS.items() if name.startswith(start)), None)
        return known or f"SQLite says: {error.orig}"

    def is_foreign(self, error: DBAPIError) -> bool:
        """See the protocol."""
        name = getattr(error.orig, "sqlite_errorname", "") or ""
        return name.startswith(("SQLITE_NOTADB", "SQLITE_CORRUPT"))

    def _prepare_writer(self, connection: sqlite3.Connection, record: object) -> None:
        self._prepare(connection)
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute("PRAGMA cache_size = -16384")

    def _prepare_reader(self, connection: sqlite3.Connection, record: object) -> None:
        self._prepare(connection)
        connection.execute("PRAGMA query_only = ON")
        connection.execute("PRAGMA cache_size = -16384")  # a list walks through indexes of big files again and again

    def _prepare(self, connection: sqlite3.Connection) -> None:
        direct.know_plain_values()
        connection.text_factory = _TEXT
        connection.isolation_level = None  # transactions begin and end where this module says so
        connection.execute(f"PRAGMA busy_timeout = {self._busy_timeout_ms}")
        connection.execute("PRAGMA foreign_keys = ON")


class FileLock:
    """An exclusive `flock` on a file. The file stays; only the lock on it means anything."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor: int | None = None

    def acquire(self) -> None:
        """Take the lock, or say at once who has it.

        Raises:
            LedgerLockedError: another process holds it.
            LedgerUnavailableError: the file can't be made.
        """
        try:
            descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise LedgerUnavailableError(
                f"the lock file {self._path} can't be opened ({error.strerror}): make its folder exist and be writable"
            ) from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
            os.close(descriptor)
            raise LedgerLockedError(
                f"the ledger is in use: process {holder or 'unknown'} holds {self._path}. "
                "Stop that process, or give this one another ledger"
            ) from None
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        self._descriptor = descriptor

    def require_held(self) -> None:
        """The operating system takes it from no process that lives."""

    def release(self) -> None:
        """Give the lock back; nothing happens if it isn't held."""
        if self._descriptor is not None:
            descriptor, self._descriptor = self._descriptor, None
            with contextlib.suppress(OSError):
                fcntl.flock(descriptor, fcntl.LOCK_UN)  # a forked child may hold a copy of the descriptor
                os.close(descriptor)
