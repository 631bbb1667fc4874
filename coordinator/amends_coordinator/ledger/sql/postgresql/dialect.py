"""PostgreSQL as a dialect of the ledger: row locks, sessions that give up in time, and commits that are believed only
when the server says so.

Every connection is in the driver's autocommit mode, and BEGIN and COMMIT are statements like others: the driver's own
commit returns normally when the server answered COMMIT with ROLLBACK.

What a session may do to others is bounded by the lease, so that a node that froze in the middle of a transaction blocks
neither its own fencing nor anybody's rows for longer: the server ends a transaction that idles, a wait for a lock, a
statement, and a connection whose client is gone. And a server that says nothing for longer than that is given up: the
connection is cut, and the wait for its answer with it.
"""

from __future__ import annotations

import os
import re
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import psycopg
from psycopg import sql
from sqlalchemy import create_engine, text
from sqlalchemy.dialects.postgresql import insert as postgresql_insert
from sqlalchemy.exc import DataError, DBAPIError, NotSupportedError, OperationalError, ProgrammingError
from sqlalchemy.pool import NullPool, QueuePool
from sqlalchemy.schema import CreateSchema

from amends_coordinator.ledger.sql.dialect import Fault
from amends_coordinator.ledger.sql.instants import instant_to_text
from amends_coordinator.ledger.sql.postgresql.advisory_lock import AdvisoryLock
from amends_coordinator.ledger.sql.postgresql.arrays import Arrays
from amends_coordinator.ledger.sql.urls import without_credentials
from amends_coordinator.ports.ledger import LedgerError, LedgerSchemaError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from sqlalchemy import Connection, Engine, Insert, Table
    from sqlalchemy.engine import URL, Dialect

    from amends_coordinator.core.model.ids import Instant
    from amends_coordinator.ledger.sql.dialect import Lock, ManyRows

LONGEST_LOCK_WAIT_S = 1.0
"""Nothing that a healthy ledger does keeps a lock for longer; below half of the lease in any case."""

BRIEF_LOCK_WAIT_MS = 50
"""The wait of a decision that is tried alone because its rows were locked."""

ANSWER_SLACK_S = 1.0
"""How much longer than a statement may take its answer is waited for."""

_CLASHES = frozenset({"40001", "40P01"})  # serialization failure, deadlock
_LOCKED = frozenset({"55P03", "57014"})  # lock timeout, statement timeout
_DATA_CLASSES = frozenset({"21", "22", "23", "54"})  # cardinality, data, constraints, limits of the program
_NO_DATABASE = re.compile(r'database ".*" does not exist')
_REASONS = {
    "25006": "the server only reads: is it a standby?",
    "28000": "the server refuses this user",
    "28P01": "the server refuses the user or the password",
    "3D000": "there is no such database: make it with createdb",
    "53100": "the server's disk is full",
    "53300": "the server has too many connections",
    "57P01": "the server ended the session: an administrator did, or it is shutting down",
    "57P02": "the server crashed",
    "57P03": "the server is starting up",
}

_MAY_IDLE = "SET LOCAL idle_in_transaction_session_timeout = 0"
_DURABLE_COMMIT = (
    "CASE current_setting('synchronous_commit') WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END"
)
_SCHEMA_IS_USABLE = text("SELECT has_schema_privilege(oid, 'USAGE') FROM pg_namespace WHERE nspname = :schema")
# The first schema on the search path that holds a ledger, or else the schema in which the role creates tables.
_FIND_SCHEMA = text("""
SELECT coalesce((
    SELECT nspname FROM pg_namespace
    JOIN pg_class ON relnamespace = pg_namespace.oid JOIN pg_attribute ON attrelid = pg_class.oid
    WHERE nspname = ANY(current_schemas(false)) AND relname = 'saga' AND attname = 'input_hash_recipe'
    ORDER BY array_position(current_schemas(false), nspname) LIMIT 1
), current_schema())
""")


class PostgresqlDialect:
    """PostgreSQL at a URL, through psycopg.

    Args:
        url: as `factory.postgresql_url` makes it.
        lease_s: how long a node that shows no sign of life keeps its rights.
    """

    noun = "database"
    is_cheap_by_column = False  # An update rewrites the row and all its indexes, and each statement is a round trip.
    upgrades_on_open = False

    def __init__(self, url: URL, *, schema: str = "", lease_s: float = 10.0) -> None:
        # PostgreSQL would silently truncate a longer name.
        if not schema.isprintable() or len(schema.encode()) > 63 or schema.startswith(("pg_", "$")):
            raise LedgerError(
                f"invalid AMENDS_LEDGER_SCHEMA {schema!r}: use up to 63 bytes of printable text, no pg_ or $ prefix"
            )
        self._url = url
        self._schema = schema
        self._lease_s = lease_s
        self._set_local = ""
        self.place = without_credentials(url) + (f" (schema {schema})" if schema else "")
        self.quarantine_s = lease_s  # A live process can lose the connection that holds the lock.
        self.answer_bound_s = lease_s + ANSWER_SLACK_S

    def cutter(self, connection: Connection) -> Callable[[], None]:
        """See the protocol. A server that is frozen keeps its connections open, so nobody else ends the wait."""
        driver: Any = connection.connection.driver_connection  # psycopg's own, which SQLAlchemy doesn't type

        def cut() -> None:
            with suppress(OSError, psycopg.Error), socket.socket(fileno=os.dup(driver.fileno())) as line:
                line.shutdown(socket.SHUT_RDWR)

        return cut

    def check_location(self, *, must_exist: bool) -> None:
        """A server can only be checked by connecting."""

    def prepare_database(self, connection: Connection, *, create: bool) -> None:
        encoding = connection.exec_driver_sql("SHOW server_encoding").scalar_one()
        if encoding != "UTF8":
            raise LedgerSchemaError(
                f"the database at {self.place} can't hold a ledger: its encoding is {encoding}; "
                "create one with createdb --encoding=UTF8"
            )
        usable = connection.execute(_SCHEMA_IS_USABLE, {"schema": self._schema}).scalar()
        if usable is False or not self._schema:
            raise LedgerSchemaError(
                f"the role has no usable schema at {self.place}: grant it USAGE, or change AMENDS_LEDGER_SCHEMA"
            )
        if create:
            connection.exec_driver_sql(f"SET LOCAL statement_timeout = 0; {_MAY_IDLE}")
            if usable is None:  # IF NOT EXISTS needs the CREATE privilege even when the schema exists.
                connection.execute(CreateSchema(self._schema))

    def lock(self) -> Lock:
        return AdvisoryLock(self, self._begin_lock, ping_interval_s=self._lease_s / 4)

    def writer_engine(self) -> Engine:
        return self._engine(poolclass=NullPool)

    def reader_engine(self, connections: int) -> Engine:
        return self._engine(poolclass=QueuePool, pool_size=connections, max_overflow=0)

    def begin_write(self, connection: Connection) -> None:
        """See the protocol."""
        self._begin(connection, "READ COMMITTED READ WRITE")

    def begin_read(self, connection: Connection) -> None:
        """See the protocol."""
        self._begin(connection, "REPEATABLE READ READ ONLY")

    def wait_briefly(self, connection: Connection) -> None:
        """See the protocol."""
        connection.exec_driver_sql(f"SET LOCAL lock_timeout = {BRIEF_LOCK_WAIT_MS}")

    def commit(self, connection: Connection) -> None:
        """See the protocol. COMMIT is a round trip of its own, and its command tag is looked at."""
        driver: Any = connection.connection.driver_connection  # psycopg's own, which SQLAlchemy doesn't type
        try:
            answer = driver.execute("COMMIT").statusmessage
        except psycopg.Error as error:
            raise OperationalError("COMMIT", None, error) from error
        if answer != "COMMIT":
            raise OperationalError("COMMIT", None, NotCommittedError(answer))
        connection.commit()  # SQLAlchemy's own notion of a transaction ends too; the server is told nothing more

    def roll_back(self, connection: Connection) -> None:
        """See the protocol."""
        connection.rollback()

    def many_rows(self, compiler: Dialect) -> ManyRows:
        """See the protocol."""
        return Arrays(compiler)

    def insert_new(self, table: Table) -> Insert:
        """See the protocol."""
        return postgresql_insert(table).on_conflict_do_nothing()

    def insert_or_update(self, table: Table, *, key: Sequence[str], changed: Sequence[str]) -> Insert:
        """See the protocol."""
        statement = postgresql_insert(table)
        return statement.on_conflict_do_update(
            index_elements=list(key), set_={name: statement.excluded[name] for name in changed}
        )

    def instant(self, value: Instant | None) -> object:
        """See the protocol. Text costs less than a datetime, and the server reads both."""
        return None if value is None else instant_to_text(value) + "+00"

    def judge(self, error: DBAPIError) -> Fault:
        """See the protocol."""
        state = _sqlstate(error)
        if state in _CLASHES:
            return Fault.CLASH
        if state in _LOCKED:
            return Fault.LOCKED
        refused_by_driver = state is None and isinstance(error, (DataError, NotSupportedError, ProgrammingError))
        if refused_by_driver or (state is not None and state[:2] in _DATA_CLASSES):
            return Fault.DATA
        return Fault.UNAVAILABLE

    def explain(self, error: DBAPIError) -> str:
        """See the protocol. Of what the server says only the first line: details and context quote the data."""
        state = _sqlstate(error)
        if state in _REASONS:
            return _REASONS[state]
        diagnosis = getattr(error.orig, "diag", None)
        said = getattr(diagnosis, "message_primary", None) or " ".join(str(error.orig).split())
        for secret in (self._url.password, *self._url.normalized_query.get("password", ())):
            said = said.replace(str(secret), "***") if secret else said
        return f"PostgreSQL says: {said}" + ("" if state is None else f" (SQLSTATE {state})")

    def is_foreign(self, error: DBAPIError) -> bool:
        """Whatever answers is a PostgreSQL."""
        del error
        return False

    def _begin(self, connection: Connection, mode: str) -> None:
        """Begin a transaction and apply the settings, in one round trip."""
        self._set_local = self._set_local or self._inspect_server(connection)
        statement = f"BEGIN ISOLATION LEVEL {mode}; {self._set_local}"
        connection.exec_driver_sql(statement, execution_options={"no_parameters": True})

    def _begin_lock(self, connection: Connection) -> str:
        self._begin(connection, "READ COMMITTED READ ONLY")
        connection.exec_driver_sql(_MAY_IDLE)
        return self._schema

    def _inspect_server(self, connection: Connection) -> str:
        """Find the ledger's schema, and return a statement that applies the settings which this server supports."""
        self._schema = self._schema or connection.execute(_FIND_SCHEMA).scalar() or ""
        supported = set(connection.exec_driver_sql("SELECT name FROM pg_settings").scalars())
        calls = [
            f"set_config('{name}', {sql.quote(value)}, true)"
            for name, value in self._settings().items()
            if name in supported
        ]
        return f"SELECT {', '.join(calls)}, {_DURABLE_COMMIT}"

    def _engine(self, **pool_options: Any) -> Engine:
        return create_engine(
            self._url,
            isolation_level="AUTOCOMMIT",
            hide_parameters=True,
            use_native_hstore=False,
            connect_args=self._connect_arguments(),
            **pool_options,
        )

    def _connect_arguments(self) -> dict[str, Any]:  # Any: libpq takes text and numbers
        """How a connection that leads nowhere is noticed; what the URL says itself stays."""
        idle_s = max(1, round(self._lease_s / 4))
        wanted = {
            "connect_timeout": max(2, round(self._lease_s / 2)),
            "fallback_application_name": "amends",
            "keepalives": 1,
            "keepalives_idle": idle_s,
            "keepalives_interval": idle_s,
            "keepalives_count": 2,
            "tcp_user_timeout": round(self._lease_s * 1_000),
        }
        defaults = {name: value for name, value in wanted.items() if name not in self._url.query}
        # Prepared statements are connection-level state.
        return {**defaults, "client_encoding": "UTF8", "prepare_threshold": None}

    def _settings(self) -> dict[str, str]:
        """What the server itself ends in time, see the module."""
        idle_s = max(1, round(self._lease_s / 4))
        return {
            "TimeZone": "UTC",
            "DateStyle": "ISO, MDY",  # psycopg parses timestamps in ISO style only.
            "array_nulls": "on",
            "standard_conforming_strings": "on",  # Otherwise psycopg escapes bytea arrays twice, corrupting payloads.
            # Unless pg_temp is listed last, another pool client's temporary tables would shadow ours.
            "search_path": f"{sql.Identifier(self._schema).as_string()}, pg_temp",
            "transaction_timeout": "0",
            "statement_timeout": _milliseconds(self._lease_s),
            "lock_timeout": _milliseconds(min(LONGEST_LOCK_WAIT_S, self._lease_s * 0.4)),
            "idle_in_transaction_session_timeout": _milliseconds(self._lease_s / 2),
            "tcp_keepalives_idle": str(idle_s),
            "tcp_keepalives_interval": str(idle_s),
            "tcp_keepalives_count": "2",
            "tcp_user_timeout": _milliseconds(self._lease_s),
        }


class NotCommittedError(Exception):
    """The server answered COMMIT with something else: the transaction had failed before."""

    def __init__(self, answer: str | None) -> None:
        super().__init__(f"COMMIT was answered with {answer}: nothing was committed")


def _sqlstate(error: DBAPIError) -> str | None:
    state: str | None = getattr(error.orig, "sqlstate", None)
    if state is None and _NO_DATABASE.search(str(error.orig)):
        return "3D000"  # of a connection that is refused the driver keeps the text only
    return state


def _milliseconds(seconds: float) -> str:
    return str(max(1, round(seconds * 1_000)))
