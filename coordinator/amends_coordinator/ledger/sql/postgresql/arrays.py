"""Bulk statements for PostgreSQL, where a round trip costs more than a row.

Each column is sent as one array and expanded with `unnest`, so a batch of any size needs the same few statements.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from sqlalchemy import (
    ARRAY,
    BigInteger,
    Boolean,
    DateTime,
    Integer,
    LargeBinary,
    Text,
    any_,
    bindparam,
    func,
    literal_column,
    update,
)
from sqlalchemy import select as select_from
from sqlalchemy.dialects.postgresql import insert

from amends_coordinator.ledger.sql.instants import InstantType

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import Column, ColumnElement, Connection, Select, Table, TableValuedAlias
    from sqlalchemy.engine import Dialect
    from sqlalchemy.sql.elements import ClauseElement
    from sqlalchemy.types import TypeEngine

    from amends_coordinator.ledger.sql.encode import ActualVersion, ExpectedVersion, Row, RowKind

_IDS = "ids"


class Arrays:
    """Implements `dialect.BulkStatements` for PostgreSQL."""

    def __init__(self, compiler: Dialect) -> None:
        self._compiler = compiler

    def insert(self, kind: RowKind) -> ColumnStatement:
        given = _given(kind.table, kind.columns)
        values = [*[given.c[name] for name in kind.columns], *map(literal_column, kind.constants.values())]
        rows = insert(kind.table).from_select([*kind.columns, *kind.constants], select_from(*values))
        if not kind.changed:
            return self._statement(rows.on_conflict_do_nothing(), kind.columns)
        excluded = {name: rows.excluded[name] for name in kind.changed}
        return self._statement(rows.on_conflict_do_update(index_elements=kind.key, set_=excluded), kind.columns)

    def update(self, kind: RowKind) -> ColumnStatement:
        table, key = kind.table, kind.key
        given = _given(table, kind.columns)
        values = {name: given.c[name] for name in kind.changed}
        # The redundant condition keeps a poor join plan from scanning the whole table.
        statement = update(table).values(values).where(table.c[key[0]] == any_(bindparam(key[0], type_=ARRAY(Text()))))
        for name in key:
            statement = statement.where(table.c[name] == given.c[name])
        return self._statement(statement, kind.columns)

    def select_by_id(self, query: Select[*tuple[Any, ...]], id_column: Column[Any]) -> IdsStatement:
        return IdsStatement(query.where(_is_any(id_column)), self._compiler)

    def guard(self, table: Table) -> Guard:
        return Guard(table, self._compiler)

    def _statement(self, statement: ClauseElement, columns: Sequence[str]) -> ColumnStatement:
        return ColumnStatement(statement, columns, self._compiler)


class ColumnStatement:
    """Writes rows as one array per column."""

    def __init__(self, statement: ClauseElement, columns: Sequence[str], compiler: Dialect) -> None:
        self._text = str(statement.compile(dialect=compiler))
        self._columns = tuple(columns)

    def run(self, connection: Connection, values: Sequence[Row]) -> int:
        arrays = map(list, zip(*values, strict=True))
        return connection.exec_driver_sql(self._text, dict(zip(self._columns, arrays, strict=True))).rowcount


class IdsStatement:
    def __init__(self, statement: ClauseElement, compiler: Dialect) -> None:
        self._text = str(statement.compile(dialect=compiler))

    def fetch(self, connection: Connection, ids: Sequence[str]) -> list[Any]:
        return [*connection.exec_driver_sql(self._text, {_IDS: list(ids)})]


class Guard:
    """Locks the sagas in id order, skipping locked rows, and compares them in Python."""

    def __init__(self, table: Table, compiler: Dialect) -> None:
        guard = select_from(table.c.id, table.c.version, table.c.owner, table.c.written_by).order_by(table.c.id)
        self._rows = IdsStatement(
            guard.with_for_update(key_share=True, skip_locked=True).where(_is_any(table.c.id)), compiler
        )

    def fetch(self, connection: Connection, seen: Sequence[ExpectedVersion]) -> dict[str, ActualVersion | None]:
        found = {row[0]: row[1:] for row in self._rows.fetch(connection, [saga_id for saga_id, _, _ in seen])}
        return {
            saga_id: found.get(saga_id)
            for saga_id, version, owner in seen
            if saga_id not in found or found[saga_id][:2] != (version, owner)
        }


def _is_any(id_column: Column[Any]) -> ColumnElement[bool]:
    return id_column == any_(bindparam(_IDS, type_=ARRAY(Text())))


def _given(table: Table, columns: Sequence[str]) -> TableValuedAlias:
    arrays = [bindparam(name, type_=ARRAY(_element(table.c[name]))) for name in columns]
    return func.unnest(*arrays).table_valued(*columns, name="given").render_derived()


def _element(column: Column[Any]) -> TypeEngine[Any]:
    """Return the array element type. Text has no length, because a cast would silently truncate long values."""
    kind = column.type
    if isinstance(kind, InstantType):
        return DateTime(timezone=True)
    if isinstance(kind, (BigInteger, Boolean, Integer, LargeBinary)):
        return kind
    return Text()
