"""MySQL and MariaDB, with InnoDB on one primary.

Three things differ from PostgreSQL throughout:

* At REPEATABLE READ, the first plain read fixes a transaction's snapshot. The barrier leaves that read to the handler,
  which would otherwise miss what was committed while a claim or the handler itself waited for a lock. A read that no
  work can follow takes no lock, because locking a missing row blocks other keys.
* A statement that scans locks every row that it passes, and waits for open transactions. So rows are deleted one at a
  time, by their primary key.
* A transaction can end unnoticed. DDL commits it, a deadlock rolls it back, and the next statement begins another.
"""

import re
import time
from collections.abc import Callable, Collection, Sequence
from datetime import datetime
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from amends._storage.dialects.base import Dialect, Execute, Values
from amends._storage.sql import insert_sql, parameters_sql

NAMES = ("mysql", "mariadb")
"""SQLAlchemy's dialects. The first is also Django's vendor for both."""

LEDGER_LENGTH = 255
KEY_LENGTH = 2048
"""Both columns are ASCII, so together they fit InnoDB's index limit of 3,072 bytes."""

KEY_LOCKS = 1024
"""`GET_LOCK` outlives its transaction, so event keys share this many rows of the relay's table as their locks."""

TABLES_KEPT_S = 60.0
"""How long a process relies on what it has read about the tables' storage engines."""

_DRIVERS = ("pymysql", "MySQLdb", "asyncmy", "mysql")  # aiomysql raises PyMySQL's errors.
_SQLSTATES = {
    1020: "40001",  # a row changed after the snapshot, with MariaDB's innodb_snapshot_isolation
    1146: "42P01",  # no such table
    1205: "55P03",  # lock wait timeout
    1206: "53200",  # too many locks
    1213: "40P01",  # deadlock
    1305: "3B001",  # no such savepoint
    1568: "25001",  # the transaction has begun
    3572: "55P03",  # NOWAIT
    **dict.fromkeys((1290, 1792, 1836), "25006"),  # a read-only server or transaction
    **dict.fromkeys((1053, 1927, 2006, 2013, 4031), "08006"),  # a lost connection
}
_INCOMPLETE_ROLLBACK = 1196

_FREE_TEXTS = ("message", "reason", "error")
"""The parameters that may have any character."""

_LITERAL_OR_COMMENT = re.compile(
    r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|/\*M?!\d*|/\*.*?\*/|\*/|(?:--(?!\S)|\#)[^\n]*""", re.DOTALL
)
"""The server runs the text inside `/*! ... */`, so only those delimiters match."""

_START = r"(?:^|;)\s*(?:SET\s+STATEMENT\b[^;]*?\bFOR\s+)?"
_IMPLICIT_COMMIT = re.compile(
    rf"{_START}(?P<words>(?:CREATE|DROP)(?!\s+(?:OR\s+REPLACE\s+)?TEMPORARY\b|\s+PREPARE\b)|ALTER|RENAME|TRUNCATE|LOCK"
    r"|GRANT|REVOKE|OPTIMIZE|REPAIR|FLUSH|RESET|CHECK|ANALYZE\s+(?:\w+\s+)?TABLES?|START|BEGIN(?!\s+NOT\b)|COMMIT"
    r"|SET\b[^;]*?(?<![^@]@)\bautocommit(?=`?\s*:?=))\b",
    re.IGNORECASE,
)
"""This refuses the usual statements before they do harm. The savepoint of `guard_work` reveals any other commit."""

_WRITTEN_TABLE = re.compile(
    rf"{_START}(?:INSERT|REPLACE|UPDATE|DELETE)(?:\s+(?:LOW_PRIORITY|HIGH_PRIORITY|DELAYED|QUICK|IGNORE|INTO|FROM)\b)*"
    r"\s*(`[^`]+`|[\w$]+)",
    re.IGNORECASE,
)

_tables: WeakKeyDictionary[object, tuple[float, frozenset[str]]] = WeakKeyDictionary()
"""The tables that cannot roll back, and until when that is known."""


class Mysql(Dialect):
    """An insert locks the existing row of its key, and so waits for that row's writer."""

    now_s = "(TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) / 1e6)"
    default_port = 3306
    reports_last_id = True
    or_read_only = " OR CAST(@@read_only AS CHAR) NOT IN ('0', 'OFF')"  # MariaDB 12 gives names, not numbers.
    if_lease_exists = "ON DUPLICATE KEY UPDATE name = name"
    skip_locked = "FOR UPDATE SKIP LOCKED"
    read_latest = " LOCK IN SHARE MODE"

    # An update that changes nothing reaches no replica, and its row count depends on the client's flags.
    touch = "create_time = create_time + INTERVAL 1 MICROSECOND"
    and_touch = f", {touch}"

    restore_lock_wait = (
        "SET innodb_lock_wait_timeout = CAST(COALESCE(@amends_row_wait, @@innodb_lock_wait_timeout) AS UNSIGNED), "
        "lock_wait_timeout = CAST(COALESCE(@amends_table_wait, @@lock_wait_timeout) AS UNSIGNED), "
        "@amends_row_wait = NULL, @amends_table_wait = NULL"
    )

    # A transaction cannot become read-only after its first write. These counters include stored routines.
    count_writes = (
        "SHOW SESSION STATUS WHERE variable_name IN ('Com_insert', 'Com_insert_select', 'Com_replace', "
        "'Com_replace_select', 'Com_update', 'Com_update_multi', 'Com_delete', 'Com_delete_multi', 'Com_load')"
    )

    # This is the error of a statement that was killed.
    failing_sql = "SIGNAL SQLSTATE '70100' SET MYSQL_ERRNO = 1317, MESSAGE_TEXT = 'injected_by_the_fault_matrix'"

    def adapt(self, sql: str, values: Values) -> tuple[str, Values]:
        """Our statements have no double quote in a literal.

        The connection's character set may lack a character, so text is read as bytes, and sent as hexadecimal digits.
        """
        for name in _FREE_TEXTS:
            if isinstance(text := values.get(name), str):
                sql = sql.replace(f"%({name})s", _from_hex(name))
                values = {**values, name: text.encode().hex()}
        return super().adapt(sql.replace('"', "`").replace(" AS TEXT)", " AS BINARY)"), values)

    def sqlstate_of(self, driver: BaseException) -> str | None:
        """MySQL's own SQLSTATE is HY000 for most of these errors."""
        if type(driver).__module__.partition(".")[0] not in _DRIVERS or not driver.args:
            return None
        return _SQLSTATES.get(driver.args[0])

    def is_autocommit(self, connection: Any) -> bool:
        ask_driver = getattr(connection.connection.driver_connection, "get_autocommit", None)
        return bool(ask_driver() if ask_driver else connection.exec_driver_sql("SELECT @@autocommit").scalar())

    def is_connection_lost(self, sqlstate: str | None) -> bool:
        return sqlstate == "08006"

    def has_rolled_back(self, execute: Execute, sqlstates: Collection[str | None]) -> bool:
        if "55P03" in sqlstates and execute("SELECT @@innodb_rollback_on_timeout", {}).rows[0][0]:
            return True
        return not {"40001", "40P01", "53200"}.isdisjoint(sqlstates)

    def limit_lock_wait(self, execute: Execute, limit_s: float) -> None:
        """Both timeouts count whole seconds. The second is for a table that DDL or a backup has locked."""
        execute(
            "SET @amends_row_wait = CAST(COALESCE(@amends_row_wait, @@innodb_lock_wait_timeout) AS UNSIGNED), "
            "@amends_table_wait = CAST(COALESCE(@amends_table_wait, @@lock_wait_timeout) AS UNSIGNED), "
            "innodb_lock_wait_timeout = CAST(LEAST(@@innodb_lock_wait_timeout, %(limit)s) AS UNSIGNED), "
            "lock_wait_timeout = CAST(LEAST(@@lock_wait_timeout, %(limit)s) AS UNSIGNED)",
            {"limit": max(1, int(limit_s))},
        )

    def check_tables(self, execute: Execute, owner: object, error: type[Exception]) -> None:
        if _knows_tables(owner):
            return
        found = execute(
            "SELECT table_name FROM information_schema.tables WHERE table_schema = DATABASE() "
            "AND engine IN (SELECT engine FROM information_schema.engines WHERE transactions = 'NO')",
            {},
        )
        names = frozenset(name for (name,) in found.rows)
        for name in sorted(names):
            if name.startswith(("amends_barrier", "amends_outbox")):
                raise error(_cannot_roll_back(name))
        _tables[owner] = (time.monotonic() + TABLES_KEPT_S, names)

    def begin_call(
        self, execute: Execute, owner: object, error: type[Exception], *, reads_first: bool, is_nested: bool
    ) -> str:
        knows_tables = _knows_tables(owner)
        if knows_tables and not reads_first:
            return ""
        is_new = not is_nested and not self._has_begun(execute)

        # MySQL keeps its catalogue in InnoDB, so reading it fixes the snapshot. The next transaction has none yet.
        if not knows_tables:
            self.check_tables(execute, owner, error)
            if is_new:
                execute("ROLLBACK AND CHAIN", {})

        # An application's listener may have taken a snapshot. A plain read then misses a row whose work that snapshot
        # lacks, and the call is retried.
        return self.read_latest if is_new and reads_first else ""

    def check_key(self, row: Values, error: type[Exception]) -> None:
        # Outside strict mode, the server would cut or convert such a key, and take it for another.
        for text, length in ((str(row["ledger"]), LEDGER_LENGTH), (str(row["key"]), KEY_LENGTH)):
            if len(text) > length or not text.isascii() or text.endswith(" "):
                raise error(f"MySQL cannot store {text!r:.200}: use at most {length} ASCII characters, and no spaces")

    def claim(self, execute: Execute, row: Values, idle_limit_s: float | None, lock_limit_s: float | None) -> bool:
        """`INSERT IGNORE` would take a shared lock, and two waiting copies would deadlock when they update the row.

        The row count is 1 either way, so the insert id reports an existing row. That row must not change. A snapshot
        that an application's listener has taken earlier then misses it, and the call is retried.
        """
        if_taken = "ON DUPLICATE KEY UPDATE state = IF(LAST_INSERT_ID(1), state, state)"
        return not execute(f"{insert_sql('amends_barrier', *row)} {if_taken}", row).last_id

    def guard_work(self, execute: Execute, owner: object, error: type[Exception]) -> Callable[[str], None]:
        _expire_s, tables = _tables[owner]  # `begin_call` has read them.
        execute("SAVEPOINT barrier_work", {})
        return partial(_check_statement, tables, error)

    def keeps_work(self, execute: Execute) -> bool:
        execute("ROLLBACK TO SAVEPOINT barrier_work", {})
        return any(code == _INCOMPLETE_ROLLBACK for _level, code, _text in execute("SHOW WARNINGS", {}).rows)

    def move_horizon(self, execute: Execute, to: datetime) -> None:
        execute(
            "INSERT INTO amends_barrier_horizon (id, forgotten_before) VALUES (1, %(to)s) "
            "ON DUPLICATE KEY UPDATE forgotten_before = GREATEST(forgotten_before, CAST(%(to)s AS DATETIME(6)))",
            {"to": to},
        )

    def delete_barrier_rows(self, execute: Execute, select_keys: str, values: Values) -> int:
        delete = 'DELETE FROM amends_barrier WHERE ledger = %(ledger)s AND "key" = %(key)s'
        keys = execute(select_keys, values).rows
        return sum(execute(delete, {"ledger": ledger, "key": key}).written for ledger, key in keys)

    def lock_event_keys(self, execute: Execute, hashes: Collection[int]) -> None:
        insert = "INSERT INTO amends_outbox_relay (name, holder, expire_s) VALUES (%(name)s, '', 0)"
        for number in sorted({key_hash % KEY_LOCKS for key_hash in hashes}):
            execute(f"{insert} {self.if_lease_exists}", {"name": f"lock {number}"})

    def has_event_key(self, keys: Sequence[str]) -> tuple[str, Values]:
        """The first comparison uses the index. The second is exact, because utf8mb4_bin ignores trailing spaces."""
        values = {f"key{number}": key.encode().hex().upper() for number, key in enumerate(keys)}
        return f'"key" IN ({", ".join(map(_from_hex, values))}) AND HEX("key") IN ({parameters_sql(values)})', values

    def begin_relay(self, execute: Execute) -> None:
        """At SERIALIZABLE, the relay's reads would wait for writers. At READ UNCOMMITTED, they would see too much."""
        self._set_for_transaction(execute, "TRANSACTION ISOLATION LEVEL READ COMMITTED")

    def delete_events(self, execute: Execute, numbers: list[int]) -> None:
        for number in numbers:
            execute("DELETE FROM amends_outbox WHERE id = %(id)s", {"id": number})

    def _has_begun(self, execute: Execute) -> bool:
        """Only MariaDB runs the comment and has that variable. MySQL gets an assignment that changes nothing."""
        _, *on_mariadb = execute("SELECT 0 /*M! , @@in_transaction */", {}).rows[0]
        if on_mariadb:
            return bool(on_mariadb[0])
        return not self._set_for_transaction(execute, "@@transaction_read_only = @@transaction_read_only")

    def _set_for_transaction(self, execute: Execute, setting: str) -> bool:
        """Return False if it is too late, because an application's listener or a test has begun the transaction."""
        try:
            execute(f"SET {setting}", {})
        except Exception as error:
            if self.sqlstate_of(error.__cause__ or error) != "25001":
                raise
            return False
        return True


def _from_hex(parameter: str) -> str:
    """Without the column's collation, MariaDB would sort all rows of an event key instead of following its index."""
    return f"CONVERT(UNHEX(%({parameter})s) USING utf8mb4) COLLATE utf8mb4_bin"


def _knows_tables(owner: object) -> bool:
    return owner in _tables and time.monotonic() < _tables[owner][0]


def _check_statement(tables: frozenset[str], error: type[Exception], sql: str) -> None:
    """Refuse a statement whose effect would outlast a rollback. `tables` are those that cannot roll back."""
    text = _LITERAL_OR_COMMENT.sub(" ", sql)
    if commit := _IMPLICIT_COMMIT.search(text):
        raise error(
            f"MySQL would commit the step's transaction at {commit['words']}: run that statement in a migration, or in "
            "a step with barrier.effect or amends.django.effect"
        )
    for quoted in _WRITTEN_TABLE.findall(text):
        if quoted.strip("`") in tables:
            raise error(_cannot_roll_back(quoted))


def _cannot_roll_back(table: str) -> str:
    return f"the storage engine of table {table} cannot roll back: run ALTER TABLE {table} ENGINE=InnoDB"
