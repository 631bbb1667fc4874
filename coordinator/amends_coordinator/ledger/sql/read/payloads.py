"""Reads large payloads apart from their rows, so that a load needs little more memory than the saga itself.

A database driver buffers a whole result, in a form that can be twice as large. The rows of a saga therefore come
without their large payloads, which follow in small batches. A payload that this process already holds is shared
instead of read: a command, a reader and the driver of one saga then have one copy between them.
"""

from __future__ import annotations

import threading
from functools import reduce
from operator import add
from typing import TYPE_CHECKING, Any, NamedTuple, cast
from weakref import WeakValueDictionary

from sqlalchemy import LargeBinary, case, func, literal, or_, select

from amends_coordinator.ledger.sql import schema
from amends_coordinator.ledger.sql.encryption import keyring_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from sqlalchemy import ColumnElement, Connection, RowMapping, Table

    from amends_coordinator.core.model.saga import Intent, Saga

INLINE_BYTES = 4_096
"""A row comes with its payloads if they total at most this."""

BATCH_BYTES = 2 << 20

SMALL_SAGA_BYTES = 128 << 10
"""Payloads that total at most this are always loaded, and are not worth sharing."""

_SIZE = "payload_bytes"
_COLUMNS = {
    schema.saga.name: ("input", "output"),
    schema.intent.name: ("request", "response"),
    schema.saga_step.name: ("request", "compensation_request", "lookup_request"),
    schema.dead_letter.name: ("report",),
}


def size_of(table: Table) -> ColumnElement[int]:
    """Return the total size of a row's payloads. Neither database reads a value to find its length."""
    lengths: list[ColumnElement[int]] = [func.coalesce(func.length(table.c[name]), 0) for name in _COLUMNS[table.name]]
    return reduce(add, lengths)


def outline_columns(table: Table) -> list[ColumnElement[Any]]:
    """Return a table's columns, with the payloads of a large row empty."""
    size, names = size_of(table), _COLUMNS[table.name]
    columns: list[ColumnElement[Any]] = [column for column in table.columns if column.name not in names]
    for column in (table.c[name] for name in names):
        is_inline = or_(size <= INLINE_BYTES, column.is_(None))
        columns.append(case((is_inline, column), else_=literal(b"", LargeBinary())).label(column.name))
    return [*columns, size.label(_SIZE)]


class LiveSagas:
    """The durable versions of large sagas that something in this process still holds. Thread-safe."""

    def __init__(self) -> None:
        self.loading = threading.Lock()
        """Held while a large saga is loaded, so that a concurrent load can share its payloads."""
        self._sagas: WeakValueDictionary[int, Saga] = WeakValueDictionary()
        self._lock = threading.Lock()

    def add(self, saga: Saga) -> None:
        """Offer a version for sharing. It must be durable and whole."""
        if saga.payload_bytes > SMALL_SAGA_BYTES:
            with self._lock:
                self._sagas[id(saga)] = saga

    def newest(self, saga_id: str) -> Saga | None:
        with self._lock:
            versions = [saga for saga in self._sagas.values() if saga.id == saga_id]
        return max(versions, key=lambda saga: saga.updated_time, default=None)

    def with_output(self, row: RowMapping) -> RowMapping:
        """Return a saga's row, with the output of a live version if that is equal."""
        live = (
            self.newest(row["id"]) if isinstance(row["output"], bytes) and len(row["output"]) > INLINE_BYTES else None
        )
        is_equal = live is not None and live.output == row["output"]
        return cast("RowMapping", {**row, "output": live.output}) if live and is_equal else row


class ChildRows(NamedTuple):
    """One saga's rows of `outline_columns`."""

    intents: Sequence[RowMapping]
    steps: Sequence[RowMapping]
    letters: Sequence[RowMapping]

    @property
    def omitted_bytes(self) -> int:
        return sum(size for rows in self for row in rows if (size := row[_SIZE]) > INLINE_BYTES)

    def with_payloads(self, connection: Connection, live: Saga | None) -> ChildRows:
        """Return the whole rows. Raises `DecryptionError`."""
        if not self.omitted_bytes:
            return self
        held = {} if live is None else {_intent_version(intent): intent for intent in live.intents}
        intents = _completed(connection, schema.intent, [_shared(row, held) for row in self.intents], {})
        # A client's step holds the same request as its intent.
        requests = {row["request"]: row["request"] for row in intents} if self.steps else {}
        steps = _completed(connection, schema.saga_step, self.steps, requests)
        return ChildRows(intents, steps, _completed(connection, schema.dead_letter, self.letters, {}))


def _intent_version(intent: Intent) -> tuple[object, ...]:
    """Identifies one write of an intent, and so its payloads."""
    return *intent.key, intent.state, intent.attempt, intent.updated_time, intent.response is None


def _shared(row: RowMapping, held: Mapping[tuple[object, ...], Intent]) -> RowMapping:
    if row[_SIZE] <= INLINE_BYTES:
        return row
    version = row["step"], row["direction"], row["state"], row["attempt"], row["updated_time"], row["response"] is None
    if (intent := held.get(version)) is None:
        return row
    return cast("RowMapping", {**row, "request": intent.request, "response": intent.response, _SIZE: 0})


def _completed(
    connection: Connection, table: Table, rows: Sequence[RowMapping], equal: Mapping[bytes, bytes]
) -> Sequence[RowMapping]:
    """Fetch the payloads that rows lack. A payload that is in `equal` is replaced by that object."""
    keys, names = [column.name for column in table.primary_key], _COLUMNS[table.name]
    by_key = {tuple(row[key] for key in keys): row for row in rows}
    for batch in _batches([row for row in rows if row[_SIZE] > INLINE_BYTES]):
        statement = select(*(table.c[name] for name in (*keys, *names))).where(
            table.c.saga_id == batch[0]["saga_id"], table.c.position.in_([row["position"] for row in batch])
        )
        for fetched in connection.execute(statement).mappings():
            plain, row_key = keyring_of(connection).decrypt_row(table, fetched), tuple(fetched[key] for key in keys)
            values = {name: equal.get(plain[name], plain[name]) if equal else plain[name] for name in names}
            by_key[row_key] = cast("RowMapping", {**by_key[row_key], **values, _SIZE: 0})
    return list(by_key.values())


def _batches(rows: Sequence[RowMapping]) -> Iterator[Sequence[RowMapping]]:
    start, size = 0, 0
    for end, row in enumerate(rows, start=1):
        size += row[_SIZE]
        if size >= BATCH_BYTES or end == len(rows):
            yield rows[start:end]
            start, size = end, 0
