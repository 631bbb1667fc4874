"""The statements of `RelayStore` in SQLAlchemy."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from sqlalchemy import ColumnElement, Float, cast, delete, extract, func, or_, select, update
from sqlalchemy.dialects import postgresql, sqlite

from amends._storage.outbox.event import Event
from amends._storage.outbox.store import LEASE_NAME, WaitingEvent
from amends.outbox.tables import OUTBOX, RELAY

if TYPE_CHECKING:
    from collections.abc import Collection

    from sqlalchemy import RowMapping
    from sqlalchemy.orm import Session


class SessionRelayStore:
    """A `RelayStore` on a session."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def can_deliver(self, holder: str) -> bool:
        if self._session.execute(select(OUTBOX.c.id).limit(1)).first() is None:
            return False
        taken = select(RELAY.c.holder).where(RELAY.c.holder != holder, RELAY.c.expire_s >= _now(self._session))
        return self._session.execute(taken).first() is None

    def acquire_lease(self, holder: str, lease_s: float) -> bool:
        now = _now(self._session)
        first = (postgresql if _on_postgresql(self._session) else sqlite).insert(RELAY)
        self._session.execute(first.values(name=LEASE_NAME, holder="", expire_s=0).on_conflict_do_nothing())
        free = or_(RELAY.c.holder == holder, RELAY.c.expire_s < now)
        taking = update(RELAY).where(RELAY.c.name == LEASE_NAME, free).values(holder=holder, expire_s=now + lease_s)
        return self._session.execute(taking.returning(RELAY.c.name)).first() is not None

    def release_lease(self, holder: str) -> None:
        self._session.execute(
            update(RELAY).where(RELAY.c.name == LEASE_NAME, RELAY.c.holder == holder).values(expire_s=0)
        )

    def next_events(self, without: Collection[str], limit: int, *, refused: bool) -> list[WaitingEvent]:
        created: ColumnElement[datetime] = OUTBOX.c.create_time
        if _on_postgresql(self._session):
            # psycopg parses `timestamp` in every DateStyle, but `timestamptz` only in ISO.
            created = func.timezone("UTC", created)
        columns = (column for column in OUTBOX.c if column is not OUTBOX.c.create_time)
        query = select(*columns, created.label("create_time")).where(OUTBOX.c.key.not_in(sorted(without)))
        if not refused:
            other = OUTBOX.alias()
            query = query.where(OUTBOX.c.key.not_in(select(other.c.key).where(other.c.attempt_count > 0)))
        rows = self._session.execute(query.order_by(OUTBOX.c.id).limit(limit))
        found = [_read(row) for row in rows.mappings()]
        if found and _on_postgresql(self._session):
            self._session.execute(update(RELAY).where(RELAY.c.name == LEASE_NAME).values(holder=RELAY.c.holder))
        return found

    def delete_events(self, numbers: Collection[int]) -> None:
        self._session.execute(delete(OUTBOX).where(OUTBOX.c.id.in_(sorted(numbers))))

    def record_failure(self, number: int, error: str) -> None:
        values = {"attempt_count": OUTBOX.c.attempt_count + 1, "last_error": error}
        self._session.execute(update(OUTBOX).where(OUTBOX.c.id == number).values(values))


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
