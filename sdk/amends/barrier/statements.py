"""The statements of `Store` in SQLAlchemy, for PostgreSQL and SQLite."""

from __future__ import annotations

from dataclasses import fields
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from sqlalchemy import bindparam, delete, extract, select, text, tuple_, update
from sqlalchemy.dialects import postgresql, sqlite

from amends._storage.barrier.rules import RowState
from amends._storage.barrier.store import SET_LOCK_TIMEOUT, Row, Values
from amends.barrier.compiled import Compiled
from amends.barrier.tables import BARRIER, HORIZON

if TYPE_CHECKING:
    from sqlalchemy import Connection

_INSERT = {
    name: Compiled(build(BARRIER).on_conflict_do_nothing().inline())
    for name, build in (("postgresql", postgresql.insert), ("sqlite", sqlite.insert))
}
_OF_KEY = (BARRIER.c.ledger == bindparam("of_ledger"), BARRIER.c.key == bindparam("of_key"))
_READ = select(*(BARRIER.c[field.name] for field in fields(Row))).where(*_OF_KEY)
_UPDATE = update(BARRIER).where(*_OF_KEY, BARRIER.c.state == bindparam("of_state"))
_TRANSITION = Compiled(_UPDATE)
_TRANSITION_UNLESS_RESUMED = Compiled(_UPDATE.where(BARRIER.c.message.is_(None)))
_TOUCH = update(BARRIER).where(*_OF_KEY).values(state=BARRIER.c.state)
_SET_LOCK_TIMEOUT = text(SET_LOCK_TIMEOUT.format(limit=":limit"))
_REOPEN = _UPDATE.where(BARRIER.c.response == bindparam("of_response"))


def read(connection: Connection, ledger: str, key: str) -> Row | None:
    """Return a key's row, or None."""
    found = connection.execute(_READ, {"of_ledger": ledger, "of_key": key}).mappings().one_or_none()
    if found is None:
        return None
    values: dict[str, Any] = {str(name): value for name, value in found.items()}
    return Row(state=RowState(values.pop("state")), **values)


def insert(connection: Connection, values: Values) -> bool:
    """See `Store.insert`."""
    return _INSERT[connection.dialect.name].run(connection, values) == 1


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


def rewrite(connection: Connection, ledger: str, key: str) -> bool:
    """See `Store.rewrite`."""
    return connection.execute(_TOUCH, {"of_ledger": ledger, "of_key": key}).rowcount == 1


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
    first = dialect.insert(HORIZON).values(id=1, forgotten_before=to)
    moved = first.excluded.forgotten_before
    connection.execute(
        first.on_conflict_do_update(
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


def set_lock_timeout(connection: Connection, limit: str) -> None:
    """See `Store.set_lock_timeout`."""
    connection.execute(_SET_LOCK_TIMEOUT, {"limit": limit})
