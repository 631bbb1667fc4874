"""Straight to SQLite's driver, on a connection of SQLAlchemy's but past its layers, which take longer than SQLite does.

Errors are SQLAlchemy's all the same.

Statements for many rows where each row costs an execution and nothing more: a database in the same process."""

from __future__ import annotations

import sqlite3
from functools import lru_cache
from itertools import chain
from operator import itemgetter
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from sqlalchemy import bindparam, text, update
from sqlalchemy.exc import DBAPIError

from amends_coordinator.ledger.sql.dialect import NONE

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from sqlalchemy import BindParameter, Column, Connection, Select, Table
    from sqlalchemy.engine import Dialect
    from sqlalchemy.sql.elements import ClauseElement

    from amends_coordinator.ledger.sql.dialect import SqlDialect
    from amends_coordinator.ledger.sql.encode import Row, Seen, Unlike

P = ParamSpec("P")
T = TypeVar("T")


def execute(connection: Connection, text: str, values: Sequence[object] = ()) -> sqlite3.Cursor:
    """Execute a statement once."""
    return _translated(text, driver_of(connection).execute, text, values)


def fetch(connection: Connection, text: str, values: Sequence[object]) -> list[Any]:
    """Execute a question and answer its rows (Any: what is in them is the statement's business)."""
    return _translated(text, execute(connection, text, values).fetchall)


def execute_many(connection: Connection, text: str, rows: Sequence[Sequence[object]]) -> int:
    """Execute a statement once for each row of values; answers how many rows it changed."""
    return _translated(text, driver_of(connection).executemany, text, rows).rowcount


def commit(connection: Connection) -> None:
    """Commit, whoever began."""
    if connection.in_transaction():  # something in it went through SQLAlchemy, which has to hear of the end
        connection.commit()
    else:
        _translated("COMMIT", driver_of(connection).commit)


def roll_back(connection: Connection) -> None:
    """Roll back, whoever began."""
    if connection.in_transaction():
        connection.rollback()
    else:
        _translated("ROLLBACK", driver_of(connection).rollback)


def know_plain_values() -> None:
    """Tell the driver how it takes flags, bytes and None: as they are. It knows, but of every such value it first asks
    the value itself, at ten times the cost of all else that happens to it.
    """
    sqlite3.register_adapter(bool, int)
    sqlite3.register_adapter(bytes, bytes)
    sqlite3.register_adapter(type(None), _none)


def _none(value: None) -> None:
    return value


def driver_of(connection: Connection) -> sqlite3.Connection:
    """The driver's own connection."""
    driver = connection.connection.driver_connection
    if not isinstance(driver, sqlite3.Connection):
        raise TypeError(f"not a connection of SQLite's driver: {driver!r}")
    return driver


def _translated(text: str, call: Callable[P, T], *arguments: P.args, **named: P.kwargs) -> T:
    try:
        return call(*arguments, **named)
    except sqlite3.Error as error:
        raise DBAPIError.instance(text, None, error, sqlite3.Error, hide_parameters=True) from error


_KEY = "key_"
"""Tells the parameters of a key from those of columns that are changed."""


class Direct:
    """A statement that is compiled once and goes straight to the driver.

    Args:
        statement: every value of it is a named parameter.
        names: the parameters in the order in which `run` gets their values.
    """

    def __init__(self, statement: ClauseElement, names: Sequence[str], dialect: Dialect) -> None:
        compiled = statement.compile(dialect=dialect, column_keys=list(names))
        self._text = str(compiled)
        taken = tuple(getattr(compiled, "positiontup", ()))  # only compilers of positional dialects have one
        self._permuted = None if taken == tuple(names) else _permutation(taken, names)

    def run(self, connection: Connection, values: Sequence[Row]) -> int:
        """See `dialect.RowsStatement`."""
        if not values:
            return 0
        rows = values if self._permuted is None else [*map(self._permuted, values)]
        return execute_many(connection, self._text, rows)


class RowByRow:
    """Implements `dialect.ManyRows`: compiled once, executed per row; sets of ids as lists of parameters."""

    def __init__(self, dialect: SqlDialect, compiler: Dialect) -> None:
        self._dialect = dialect
        self._compiler = compiler

    def insert_new(self, table: Table, columns: Sequence[str]) -> Direct:
        """See the protocol."""
        return Direct(self._dialect.insert_new(table), columns, self._compiler)

    def insert_or_update(
        self,
        table: Table,
        columns: Sequence[str],
        *,
        key: Sequence[str],
        changed: Sequence[str],
        constants: Mapping[str, str] = NONE,
    ) -> Direct:
        """See the protocol."""
        statement = self._dialect.insert_or_update(table, key=key, changed=changed)
        if constants:
            statement = statement.values({name: text(value) for name, value in constants.items()})
        return Direct(statement, columns, self._compiler)

    def update(self, table: Table, changed: Sequence[str], *, key: Sequence[str]) -> Direct:
        """See the protocol."""
        values: dict[str, BindParameter[Any]] = {name: bindparam(name) for name in changed}
        statement = update(table).values(values)
        for name in key:
            statement = statement.where(table.c[name] == bindparam(_KEY + name))
        return Direct(statement, (*changed, *(_KEY + name for name in key)), self._compiler)

    def select_by_id(self, question: Select[*tuple[Any, ...]], id_column: Column[Any]) -> PaddedIds:
        """See the protocol."""
        return PaddedIds(question, id_column, self._compiler)

    def select_unlike(self, table: Table) -> UnlikeSeen:
        """See the protocol."""
        return UnlikeSeen(table)


class PaddedIds:
    """A question about a list of ids, compiled for few lengths of it."""

    def __init__(self, question: Select[*tuple[Any, ...]], id_column: Column[Any], compiler: Dialect) -> None:
        self._question = question
        self._id_column = id_column
        self._compiler = compiler
        self._of_size = lru_cache(self._compile)

    def fetch(self, connection: Connection, ids: Sequence[str]) -> list[Any]:
        """See `dialect.IdsStatement`."""
        padded = _padded(ids)
        return fetch(connection, self._of_size(len(padded)), padded)

    def _compile(self, size: int) -> str:
        names = [f"id_{number}" for number in range(size)]
        chosen = self._id_column.in_([bindparam(name, type_=self._id_column.type) for name in names])
        return str(self._question.where(chosen).compile(dialect=self._compiler))


class UnlikeSeen:
    """Implements `dialect.UnlikeStatement`. Nothing is ever locked: a writer has the whole file.

    Where every saga is as it was seen there is nothing to fetch. That is worth a statement of its own: whenever SQLite
    hands out a row it lets go of the interpreter, and this thread waits until it gets it back.
    """

    def __init__(self, table: Table) -> None:
        self._table = table.name
        self._of_size = lru_cache(self._text)

    def fetch(self, connection: Connection, seen: Sequence[Seen]) -> dict[str, Unlike | None]:
        """See the protocol."""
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
    """Brings a row from the order of the names into the one in which the statement takes them (at least two)."""
    permuted: Callable[[Row], Row] = itemgetter(*[names.index(name) for name in taken])
    return permuted


def _padded(items: Sequence[T]) -> list[T]:
    """The items, the last one repeated until a power of two: so few sizes are ever compiled."""
    size = 1 << (len(items) - 1).bit_length()
    return [*items, *[items[-1]] * (size - len(items))]
