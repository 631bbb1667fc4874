"""Bulk statements for SQLite that write many rows per execution.

sqlite3 releases the GIL for each execution, and the writer thread then waits for a busy event loop to return it. With
one execution per row, the writer would advance only while the loop is idle.

The statements call the driver directly, because SQLAlchemy's execution layer takes longer than SQLite itself. Errors
are still raised as SQLAlchemy exceptions.
"""

from __future__ import annotations

import re
import sqlite3
from functools import lru_cache, partial
from itertools import chain
from operator import itemgetter
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from sqlalchemy import bindparam, text
from sqlalchemy.exc import DBAPIError

from amends_coordinator.ledger.sql.dialect import NONE

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from sqlalchemy import Column, Connection, Select, Table
    from sqlalchemy.engine import Dialect
    from sqlalchemy.sql.elements import ClauseElement

    from amends_coordinator.ledger.sql.dialect import SqlDialect
    from amends_coordinator.ledger.sql.encode import ActualVersion, ExpectedVersion, Row

P = ParamSpec("P")
T = TypeVar("T")

MAX_ROWS = 32
"""The most rows per statement. Each row count is a separate prepared statement."""
CACHED_STATEMENTS = 512
MULTI_ROW = sqlite3.sqlite_version_info >= (3, 33)
"""Older versions lack UPDATE FROM and allow few parameters, so they write one row at a time."""


def execute(connection: Connection, text: str, values: Sequence[object] = ()) -> sqlite3.Cursor:
    return _translated(text, driver_of(connection).execute, text, values)


def fetch(connection: Connection, text: str, values: Sequence[object]) -> list[Any]:
    return _translated(text, execute(connection, text, values).fetchall)


def commit(connection: Connection) -> None:
    if connection.in_transaction():  # A statement went through SQLAlchemy, which now tracks the transaction.
        connection.commit()
    else:
        _translated("COMMIT", driver_of(connection).commit)


def roll_back(connection: Connection) -> None:
    if connection.in_transaction():
        connection.rollback()
    else:
        _translated("ROLLBACK", driver_of(connection).rollback)


def register_adapters() -> None:
    """Register trivial adapters. Without them sqlite3 probes each such value for one, at ten times the cost."""
    sqlite3.register_adapter(bool, int)
    sqlite3.register_adapter(bytes, bytes)
    sqlite3.register_adapter(type(None), _none)


def _none(value: None) -> None:
    return value


def driver_of(connection: Connection) -> sqlite3.Connection:
    driver = connection.connection.driver_connection
    if not isinstance(driver, sqlite3.Connection):
        raise TypeError(f"not a connection of SQLite's driver: {driver!r}")
    return driver


def _translated(text: str, call: Callable[P, T], *arguments: P.args, **named: P.kwargs) -> T:
    try:
        return call(*arguments, **named)
    except sqlite3.Error as error:
        raise DBAPIError.instance(text, None, error, sqlite3.Error, hide_parameters=True) from error


class Direct:
    """A statement whose `text` depends on the number of rows. `permute` reorders a row to match its parameters."""

    def __init__(self, text: Callable[[int], str], permute: Callable[[Row], Row] | None = None) -> None:
        self._text, self._permute = lru_cache(text), permute

    def run(self, connection: Connection, values: Sequence[Row]) -> int:
        if not values:
            return 0
        rows = values if self._permute is None else [*map(self._permute, values)]
        changed, size = 0, MAX_ROWS if MULTI_ROW else 1
        for start in range(0, len(rows), size):
            chunk = rows[start : start + size]
            changed += execute(connection, self._text(len(chunk)), [*chain.from_iterable(chunk)]).rowcount
        return changed


def _insert(statement: ClauseElement, names: Sequence[str], dialect: Dialect) -> Direct:
    """Repeat the VALUES row of an insert. `names` lists its parameters in the order of a row's values."""
    compiled = statement.compile(dialect=dialect, column_keys=list(names))
    head, row, tail = re.split(r"(?<= VALUES )(\(.*\))(?= ON CONFLICT)", str(compiled))
    taken = tuple(getattr(compiled, "positiontup", ()))  # only compilers of positional dialects have one
    return Direct(lambda count: head + ", ".join([row] * count) + tail, _permutation(taken, names))


def _update_text(table: str, changed: Sequence[str], key: Sequence[str], count: int) -> str:
    """Build an update by primary key. Without INDEXED BY, statistics from a nearly empty table would cause scans."""
    numbers = range(1, len(changed) + len(key) + 1)
    values = ["?" if count == 1 else f"given.column{number}" for number in numbers]
    pairs = [f"{name}={value}" for name, value in zip((*changed, *key), values, strict=True)]
    changes, where = ", ".join(pairs[: len(changed)]), " AND ".join(pairs[len(changed) :])
    if count == 1:
        return f"UPDATE {table} SET {changes} WHERE {where}"  # noqa: S608 - only names from the schema
    rows = ", ".join([f"({', '.join('?' * len(values))})"] * count)
    target = f"{table} INDEXED BY sqlite_autoindex_{table}_1"
    return f"UPDATE {target} SET {changes} FROM (VALUES {rows}) AS given WHERE {where}"  # noqa: S608 - as above


class MultiRow:
    """Implements `dialect.BulkStatements` for SQLite."""

    def __init__(self, dialect: SqlDialect, compiler: Dialect) -> None:
        self._dialect = dialect
        self._compiler = compiler

    def insert_new(self, table: Table, columns: Sequence[str]) -> Direct:
        return _insert(self._dialect.insert_new(table), columns, self._compiler)

    def insert_or_update(
        self,
        table: Table,
        columns: Sequence[str],
        *,
        key: Sequence[str],
        changed: Sequence[str],
        constants: Mapping[str, str] = NONE,
    ) -> Direct:
        statement = self._dialect.insert_or_update(table, key=key, changed=changed)
        if constants:
            statement = statement.values({name: text(value) for name, value in constants.items()})
        return _insert(statement, columns, self._compiler)

    def update(self, table: Table, changed: Sequence[str], *, key: Sequence[str]) -> Direct:
        return Direct(partial(_update_text, table.name, changed, key))

    def select_by_id(self, query: Select[*tuple[Any, ...]], id_column: Column[Any]) -> PaddedIds:
        return PaddedIds(query, id_column, self._compiler)

    def guard(self, table: Table) -> Guard:
        return Guard(table)


class PaddedIds:
    """A query by ids, compiled for a few list lengths."""

    def __init__(self, query: Select[*tuple[Any, ...]], id_column: Column[Any], compiler: Dialect) -> None:
        self._query = query
        self._id_column = id_column
        self._compiler = compiler
        self._of_size = lru_cache(self._compile)

    def fetch(self, connection: Connection, ids: Sequence[str]) -> list[Any]:
        padded = _padded(ids)
        return fetch(connection, self._of_size(len(padded)), padded)

    def _compile(self, size: int) -> str:
        names = [f"id_{number}" for number in range(size)]
        chosen = self._id_column.in_([bindparam(name, type_=self._id_column.type) for name in names])
        return str(self._query.where(chosen).compile(dialect=self._compiler))


class Guard:
    """Compares the sagas in SQL, so it usually returns no rows.

    sqlite3 releases the GIL for each row it fetches, and this thread then waits to reacquire it.
    """

    def __init__(self, table: Table) -> None:
        self._table = table.name
        self._of_size = lru_cache(self._text)

    def fetch(self, connection: Connection, seen: Sequence[ExpectedVersion]) -> dict[str, ActualVersion | None]:
        padded = _padded(seen)
        found = fetch(connection, self._of_size(len(padded)), [*chain.from_iterable(padded)])
        return {
            saga_id: None if version is None else (version, owner, written_by)
            for saga_id, version, owner, written_by in found
        }

    def _text(self, size: int) -> str:
        rows, saga = ", ".join(["(?, ?, ?)"] * size), self._table
        return (
            f"SELECT seen.column1, {saga}.version, {saga}.owner, {saga}.written_by "  # noqa: S608 - names of ours only
            f"FROM (VALUES {rows}) AS seen LEFT JOIN {saga} ON {saga}.id = seen.column1 "
            f"WHERE {saga}.version IS NOT seen.column2 OR {saga}.owner IS NOT seen.column3"
        )


def _permutation(taken: Sequence[str], names: Sequence[str]) -> Callable[[Row], Row]:
    """Return a function that reorders a row of at least two values from `names` to `taken`."""
    permuted: Callable[[Row], Row] = itemgetter(*[names.index(name) for name in taken])
    return permuted


def _padded(items: Sequence[T]) -> list[T]:
    """Repeat the last item up to a power of two, so that few statement sizes are compiled."""
    size = 1 << (len(items) - 1).bit_length()
    return [*items, *[items[-1]] * (size - len(items))]
