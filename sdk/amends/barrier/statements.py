"""The barrier's SQL for PostgreSQL and SQLite. Every function blocks, and none commits.

A claim is the first write of its transaction. On PostgreSQL it waits for a duplicate that claimed the same row, and on
SQLite for any other writer. A row that it then reads holds the duplicate's final result.

The application owns the connection, which may go through a pooler. No statement changes a session setting. None returns
a PostgreSQL timestamp, because psycopg parses those only in the ISO `DateStyle`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import bindparam, delete, extract, select, text, tuple_, update
from sqlalchemy.dialects import postgresql, sqlite

from amends.barrier.compiled import Compiled
from amends.barrier.errors import UndecidedError
from amends.barrier.rules import RowState
from amends.barrier.tables import BARRIER, HORIZON

if TYPE_CHECKING:
    from sqlalchemy import Connection
    from sqlalchemy.sql.expression import Executable

DIALECTS: Final = frozenset({"postgresql", "sqlite"})
MAX_CLAIM_ATTEMPTS = 5
RESUMED = "its body was run again"

Values = Mapping[str, object]


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """The row of one key. `tables` describes the columns."""

    key: str
    method: str
    state: RowState
    request_hash: bytes | None
    response: bytes | None
    abort_reason: bytes | None
    code: str | None
    message: str | None
    reason: str | None


_INSERT = {
    name: Compiled(insert(BARRIER).on_conflict_do_nothing().inline())
    for name, insert in (("postgresql", postgresql.insert), ("sqlite", sqlite.insert))
}
_OF_KEY = (BARRIER.c.ledger == bindparam("of_ledger"), BARRIER.c.key == bindparam("of_key"))
_READ = select(*(BARRIER.c[field.name] for field in fields(Row))).where(*_OF_KEY)
_UPDATE = update(BARRIER).where(*_OF_KEY, BARRIER.c.state == bindparam("of_state"))
_TRANSITION = Compiled(_UPDATE)
_TRANSITION_UNLESS_RESUMED = Compiled(_UPDATE.where(BARRIER.c.message.is_(None)))
_TOUCH = update(BARRIER).where(*_OF_KEY).values(state=BARRIER.c.state)
_REOPEN = _UPDATE.where(BARRIER.c.response == bindparam("of_response"))


def read(connection: Connection, ledger: str, key: str) -> Row | None:
    """Return a key's row, or None."""
    found = connection.execute(_READ, {"of_ledger": ledger, "of_key": key}).mappings().one_or_none()
    if found is None:
        return None
    values: dict[str, Any] = {str(name): value for name, value in found.items()}
    return Row(state=RowState(values.pop("state")), **values)


def claim_or_read(connection: Connection, values: Values) -> Row | None:
    """Insert a row and return None, or return the existing row. Raises `UndecidedError` if it keeps disappearing."""
    for _ in range(MAX_CLAIM_ATTEMPTS):
        if _INSERT[connection.dialect.name].run(connection, values) == 1:
            return None
        row = read(connection, str(values["ledger"]), str(values["key"]))
        if row is not None:
            return row
    raise UndecidedError(f"the row of key {values['key']} keeps changing; retry later")


def transition(
    connection: Connection, ledger: str, key: str, *, was: RowState, values: Values, unless_resumed: bool = False
) -> bool:
    """Update a key's row if its state is `was`. Return whether it was updated."""
    of = {"of_ledger": ledger, "of_key": key, "of_state": was.value}
    return (_TRANSITION_UNLESS_RESUMED if unless_resumed else _TRANSITION).run(connection, {**of, **values}) == 1


def reopen(connection: Connection, ledger: str, row: Row) -> bool:
    """Claim a `done` row again. Return False if a duplicate has replaced its response."""
    of = {"of_ledger": ledger, "of_key": row.key, "of_state": RowState.DONE.value, "of_response": row.response}
    return connection.execute(_REOPEN, {**of, "state": RowState.RUNNING.value, "response": None}).rowcount == 1


def touch(connection: Connection, ledger: str, key: str) -> None:
    """Rewrite a row unchanged, so that the next commit waits until a synchronous standby has it.

    PostgreSQL shows a row that no standby received if the primary restarted, or the wait was cancelled, during the
    row's commit. A commit that wrote nothing does not wait. Raises `UndecidedError` if the row is gone.
    """
    if connection.dialect.name != "postgresql":
        return
    if connection.execute(_TOUCH, {"of_ledger": ledger, "of_key": key}).rowcount != 1:
        raise UndecidedError(f"the row of key {key} has just been deleted; retry later")


def mark_resumed(connection: Connection, ledger: str, key: str) -> bool:
    """Record that a `started` effect runs again, for an earlier attempt that may still be running to see."""
    return transition(connection, ledger, key, was=RowState.STARTED, values={"message": RESUMED})


def forgotten_before(connection: Connection) -> datetime | None:
    """Return the horizon, before which rows may have been purged. None if no purge has run."""
    if connection.dialect.name == "postgresql":
        seconds = connection.scalar(select(extract("epoch", HORIZON.c.forgotten_before)))
        return None if seconds is None else datetime.fromtimestamp(float(seconds), UTC)
    found: datetime | None = connection.scalar(select(HORIZON.c.forgotten_before))
    return None if found is None else found.replace(tzinfo=UTC)  # SQLite stores UTC without a time zone


def move_horizon(connection: Connection, to: datetime) -> None:
    """Advance the horizon. It never moves back."""
    dialect = postgresql if connection.dialect.name == "postgresql" else sqlite
    insert = dialect.insert(HORIZON).values(id=1, forgotten_before=to)
    moved = insert.excluded.forgotten_before
    connection.execute(
        insert.on_conflict_do_update(
            index_elements=[HORIZON.c.id],
            set_={"forgotten_before": moved},
            where=HORIZON.c.forgotten_before < moved,
        )
    )


def delete_forgotten(connection: Connection, *, before: datetime, limit: int) -> int:
    """Delete up to `limit` rows of steps older than `before`, oldest first. Return the count."""
    oldest = (
        select(BARRIER.c.ledger, BARRIER.c.key)
        .where(BARRIER.c.step_time < before)
        .order_by(BARRIER.c.step_time)
        .limit(limit)
        .with_for_update(skip_locked=True)  # ignored on SQLite, which has a single writer
    )
    return connection.execute(delete(BARRIER).where(tuple_(BARRIER.c.ledger, BARRIER.c.key).in_(oldest))).rowcount


def set_lock_timeout(connection: Connection, limit: timedelta) -> None:
    """On PostgreSQL, lower `lock_timeout` to `limit` for this transaction."""
    if connection.dialect.name == "postgresql":
        limit_ms = max(1, int(limit / timedelta(milliseconds=1)))
        connection.execute(_SET_LOCK_TIMEOUT, {"limit": f"{limit_ms}ms"})


_SET_LOCK_TIMEOUT: Executable = text(
    "SELECT set_config('lock_timeout', CASE WHEN current_setting('lock_timeout')::interval "
    "BETWEEN interval '1 ms' AND CAST(CAST(:limit AS text) AS interval) THEN current_setting('lock_timeout') "
    "ELSE CAST(:limit AS text) END, true)"
)
