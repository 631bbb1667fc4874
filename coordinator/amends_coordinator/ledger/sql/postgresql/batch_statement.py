"""One statement that checks the fence, guards the sagas and writes a whole batch.

It returns the ids of the sagas that it wrote, and leaves the others untouched. `$1` is the node's id. Each further
parameter is one non-empty part of `BatchRows` as a JSON array of rows, which is much cheaper to encode than SQL arrays.
A large payload follows as a binary parameter instead, and its row holds `#` and that parameter's number.
Only names from the schema enter the statement's text.
"""

# ruff: noqa: S608 - see the last sentence above

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

import msgspec
from psycopg.pq import Format
from sqlalchemy import Boolean, Integer, LargeBinary

from amends_coordinator.ledger.sql import encode, schema
from amends_coordinator.ledger.sql.dialect import NONE
from amends_coordinator.ledger.sql.instants import InstantType
from amends_coordinator.ledger.sql.postgresql.pipeline import Statement

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from sqlalchemy import Table

    from amends_coordinator.ledger.sql.dialect import BatchRows

BINARY_BYTES = 256 << 10
"""A larger payload is not worth encoding. As JSON it would also take a third more memory, and one more copy."""

_FENCE = "fence AS MATERIALIZED (SELECT FROM node WHERE node_id = $1::text AND NOT fenced FOR SHARE)"


def batch_statement(node: str, rows: BatchRows) -> Statement | None:
    """Return the statement for a batch, or None if the batch is empty or a value has no JSON form."""
    parts = {name: part for name, part in zip(rows._fields, rows[:-1], strict=False) if part}
    payloads: list[bytes] = []

    def set_apart(value: object) -> object:
        if not isinstance(value, bytes) or len(value) <= BINARY_BYTES:
            return value
        payloads.append(value)
        return f"#{1 + len(parts) + len(payloads)}"

    if rows.has_large_payloads:
        parts = {name: [tuple(map(set_apart, row)) for row in part] for name, part in parts.items()}
    try:
        texts = (node.encode(), *map(msgspec.json.encode, parts.values()))
    except (TypeError, ValueError, OverflowError):
        return None
    formats = [Format.TEXT] * len(texts) + [Format.BINARY] * len(payloads) if payloads else None
    return Statement(_text(tuple(parts), len(payloads)), (*texts, *payloads), formats) if parts else None


@lru_cache(maxsize=512)
def _text(parts: tuple[str, ...], payload_count: int) -> str:
    """Build the statement for the named parts. Updates run before inserts, as in `write.batch`."""
    rows = {part: f"jsonb_array_elements(${number}::jsonb) AS given" for number, part in enumerate(parts, 2)}
    binary = range(2 + len(parts), 2 + len(parts) + payload_count)
    sagas = [part for part in parts if part in ("updates", "starts")]
    written = " UNION ALL ".join(f"SELECT id FROM {part}" for part in sagas)
    clauses = [
        _FENCE,
        *((_updates if part == "updates" else _starts)(rows[part], binary) for part in sagas),
        f"written AS MATERIALIZED ({written})",
        *(f"{part} AS ({_children(part, rows[part], binary)})" for part in parts if part not in sagas),
    ]
    return f"WITH {', '.join(clauses)} SELECT json_agg(id) FROM written"


def _updates(rows: str, binary: range) -> str:
    """SKIP LOCKED never waits, so the order of the locks does not matter.

    The update has no join, because with poor statistics the planner would scan all of `saga` for it.
    """
    values = _values(schema.saga, (*encode.SAGA_CHANGES, "id"), binary)
    changes = ", ".join(values[name] for name in encode.SAGA_CHANGES)
    return f"""guard AS MATERIALIZED (
        SELECT given, locked.id FROM {rows}, LATERAL (
            SELECT id FROM saga WHERE id = {values["id"]} AND owner = $1::text AND version = {values["version"]} - 1
            FOR NO KEY UPDATE SKIP LOCKED
        ) AS locked WHERE EXISTS (TABLE fence)
    ), updates AS (
        UPDATE saga SET ({_names(encode.SAGA_CHANGES)}) = (
            SELECT {changes} FROM jsonb_extract_path((SELECT jsonb_object_agg(id, given) FROM guard), saga.id) AS given
        ) WHERE id = ANY(ARRAY(SELECT id FROM guard)) RETURNING id
    )"""


def _starts(rows: str, binary: range) -> str:
    insert = _insert(schema.saga, _values(schema.saga, encode.SAGA_COLUMNS, binary), rows)
    return f"starts AS ({insert} WHERE EXISTS (TABLE fence) ON CONFLICT DO NOTHING RETURNING id)"


def _children(part: str, rows: str, binary: range) -> str:
    """Upsert rows that belong to the written sagas."""
    tables: dict[str, tuple[Table, Sequence[str], Sequence[str]]] = {
        "intents": (schema.intent, encode.INTENT_COLUMNS, encode.INTENT_CHANGES),
        "announced": (schema.intent, encode.ANNOUNCED_COLUMNS, encode.INTENT_CHANGES),
        "dead_letters": (schema.dead_letter, encode.DEAD_LETTER_COLUMNS, encode.DEAD_LETTER_CHANGES),
        "steps": (schema.saga_step, encode.STEP_COLUMNS, ()),
        "labels": (schema.saga_label, encode.LABEL_COLUMNS, ()),
        "participants": (schema.saga_participant, encode.PARTICIPANT_COLUMNS, ()),
    }
    table, columns, changed = tables[part]
    values = {**_values(table, columns, binary), **(encode.ANNOUNCED_CONSTANTS if part == "announced" else NONE)}
    changes = ", ".join(f'"{name}" = excluded."{name}"' for name in changed)
    # IS TRUE turns the subquery into a hash lookup instead of a nested loop.
    return (
        f"{_insert(table, values, rows)} WHERE ({values['saga_id']} IN (TABLE written)) IS TRUE "
        f"ON CONFLICT ({_names(column.name for column in table.primary_key)}) "
        + (f"DO UPDATE SET {changes}" if changed else "DO NOTHING")
    )


def _insert(table: Table, values: Mapping[str, str], rows: str) -> str:
    return f"INSERT INTO {table.name} ({_names(values)}) SELECT {', '.join(values.values())} FROM {rows}"


def _names(columns: Iterable[str]) -> str:
    return ", ".join(f'"{name}"' for name in columns)


def _values(table: Table, columns: Sequence[str], binary: range) -> dict[str, str]:
    """`binary` has the numbers of the binary parameters."""
    return {name: _cast(f"(given ->> {index})", table.c[name].type, binary) for index, name in enumerate(columns)}


def _cast(value: str, kind: object, binary: range) -> str:
    """Text is not cast, because a cast would silently truncate long values."""
    match kind:
        case LargeBinary() if binary:
            cases = " ".join(f"WHEN '#{number}' THEN ${number}::bytea" for number in binary)
            return f"CASE {value} {cases} ELSE decode({value}, 'base64') END"
        case LargeBinary():
            return f"decode({value}, 'base64')"
        case InstantType():
            return f"{value}::timestamptz"
        case Boolean():
            return f"{value}::boolean"
        case Integer():
            return f"{value}::bigint"
        case _:
            return value
