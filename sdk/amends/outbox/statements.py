"""The relay's SQL statements. Each function runs in its own transaction.

The lease in `amends_outbox_relay` uses the database clock, so clock skew between hosts does not matter. The relay holds
no lock while it publishes.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from sqlalchemy import ColumnElement, Float, cast, delete, extract, func, or_, select, update
from sqlalchemy.dialects import postgresql, sqlite

from amends.outbox.event import Event
from amends.outbox.tables import OUTBOX, RELAY

if TYPE_CHECKING:
    from collections.abc import Collection

    from sqlalchemy import RowMapping
    from sqlalchemy.orm import Session

LEASE_NAME = "relay"
"""The primary key of the only row in `amends_outbox_relay`."""

ERROR_LIMIT = 500
"""The longest stored error, in characters."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WaitingEvent:
    """An undelivered event with its row id and the number of failed attempts."""

    number: int
    attempt_count: int
    event: Event


def can_deliver(session: Session, holder: str) -> bool:
    """Return whether events are waiting and the lease is available. Read-only, because relays poll it."""
    if session.execute(select(OUTBOX.c.id).limit(1)).first() is None:
        return False
    taken = select(RELAY.c.holder).where(RELAY.c.holder != holder, RELAY.c.expire_s >= _now(session))
    return session.execute(taken).first() is None


def acquire_lease(session: Session, holder: str, lease_s: float) -> bool:
    """Acquire or renew the lease. Return False if another relay holds it."""
    now = _now(session)
    first = (postgresql if _on_postgresql(session) else sqlite).insert(RELAY)
    session.execute(first.values(name=LEASE_NAME, holder="", expire_s=0).on_conflict_do_nothing())
    free = or_(RELAY.c.holder == holder, RELAY.c.expire_s < now)
    taking = update(RELAY).where(RELAY.c.name == LEASE_NAME, free).values(holder=holder, expire_s=now + lease_s)
    return session.execute(taking.returning(RELAY.c.name)).first() is not None


def release_lease(session: Session, holder: str) -> None:
    """Release the lease so that another relay need not wait."""
    session.execute(update(RELAY).where(RELAY.c.name == LEASE_NAME, RELAY.c.holder == holder).values(expire_s=0))


def next_events(session: Session, without: Collection[str], limit: int, *, refused: bool) -> list[WaitingEvent]:
    """Return the oldest events, skipping the keys in `without`. Include keys with failures only if `refused`."""
    created: ColumnElement[datetime] = OUTBOX.c.create_time
    if _on_postgresql(session):
        # psycopg parses `timestamp` in every DateStyle, but `timestamptz` only in ISO.
        created = func.timezone("UTC", created)
    columns = (column for column in OUTBOX.c if column is not OUTBOX.c.create_time)
    query = select(*columns, created.label("create_time")).where(OUTBOX.c.key.not_in(sorted(without)))
    if not refused:
        other = OUTBOX.alias()
        query = query.where(OUTBOX.c.key.not_in(select(other.c.key).where(other.c.attempt_count > 0)))
    rows = session.execute(query.order_by(OUTBOX.c.id).limit(limit))
    found = [_read(row) for row in rows.mappings()]
    if found and _on_postgresql(session):
        # PostgreSQL may show an event that a failover would lose. Only a commit that writes waits for the standby.
        session.execute(update(RELAY).where(RELAY.c.name == LEASE_NAME).values(holder=RELAY.c.holder))
    return found


def delete_events(session: Session, numbers: Collection[int]) -> None:
    """Delete events that were delivered."""
    session.execute(delete(OUTBOX).where(OUTBOX.c.id.in_(sorted(numbers))))


def record_failure(session: Session, number: int, error: str) -> None:
    """Record a failed attempt. PostgreSQL rejects NUL and lone surrogates, so they are escaped."""
    error = error.encode(errors="backslashreplace").decode().replace("\0", r"\x00")
    values = {"attempt_count": OUTBOX.c.attempt_count + 1, "last_error": error[:ERROR_LIMIT]}
    session.execute(update(OUTBOX).where(OUTBOX.c.id == number).values(values))


def _on_postgresql(session: Session) -> bool:
    return session.get_bind(clause=OUTBOX).dialect.name == "postgresql"


def _now(session: Session) -> ColumnElement[float]:
    """Seconds since 1970, by the database's clock."""
    if _on_postgresql(session):
        return cast(extract("epoch", func.clock_timestamp()), Float(53))
    return cast((func.julianday("now") - 2_440_587.5) * 86_400.0, Float)


def _read(values: RowMapping) -> WaitingEvent:
    event = Event(
        event_id=values["event_id"],
        topic=values["topic"],
        key=values["key"],
        payload=bytes(values["payload"]),
        content_type=values["content_type"],
        type_name=values["type_name"],
        headers=values["headers"],
        saga_id=values["saga_id"],
        step=values["step"],
        create_time=values["create_time"].replace(tzinfo=UTC),
    )
    return WaitingEvent(number=values["id"], attempt_count=values["attempt_count"], event=event)
