"""Sends a statement that every guarded call needs as text, which saves a quarter of SQLAlchemy's work on it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from sqlalchemy import Connection, Insert, Update
    from sqlalchemy.engine import Dialect

_OPTIONS = {"preserve_rowcount": True}


class _Text(NamedTuple):
    sql: str
    positional: bool
    parameters: Sequence[tuple[str, Callable[[Any], object] | None]]
    """Each parameter's name, and the function that converts its value for the driver."""


class Compiled:
    """A write whose parameters are all given by name. It is compiled once for each engine and set of names."""

    def __init__(self, statement: Insert | Update) -> None:
        self._statement = statement
        self._texts: WeakKeyDictionary[Dialect, dict[tuple[str, ...], _Text]] = WeakKeyDictionary()

    def run(self, connection: Connection, values: Mapping[str, object]) -> int:
        """Return the number of rows written. The engine's logging, error handling and cursor events still apply."""
        if connection.get_execution_options().get("schema_translate_map"):  # The table's name then varies.
            return connection.execute(self._statement, values, execution_options=_OPTIONS).rowcount
        texts, names = self._texts.setdefault(connection.dialect, {}), tuple(values)
        text = texts.get(names) or texts.setdefault(names, self._compile(connection.dialect, names))
        given = {name: convert(values[name]) if convert else values[name] for name, convert in text.parameters}
        return connection.exec_driver_sql(
            text.sql, tuple(given.values()) if text.positional else given, execution_options=_OPTIONS
        ).rowcount

    def _compile(self, dialect: Dialect, names: tuple[str, ...]) -> _Text:
        compiled = self._statement.compile(dialect=dialect, column_keys=list(names))
        parameters = [
            (name, compiled.binds[name].type.dialect_impl(dialect).bind_processor(dialect))
            for name in compiled.positiontup or names
        ]
        return _Text(str(compiled), dialect.positional, parameters)
