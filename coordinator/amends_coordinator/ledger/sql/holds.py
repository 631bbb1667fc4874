"""Statements for `HoldStore`. Each write has its own transaction and is idempotent."""

from __future__ import annotations

from typing import TYPE_CHECKING

from sqlalchemy import delete, select

from amends_coordinator.ledger.sql import schema
from amends_coordinator.ledger.sql.encode import clean
from amends_coordinator.ledger.sql.write.commands import is_audited, put_audit
from amends_coordinator.ports.ledger.holds import Hold, HoldKey, HoldScope

if TYPE_CHECKING:
    from sqlalchemy import Connection

    from amends_coordinator.ledger.sql.dialect import SqlDialect
    from amends_coordinator.ports.ledger import AuditEntry

_HOLD = schema.hold
_ACTIVE = (
    select(_HOLD)
    .where(_HOLD.c.scope.in_([scope.value for scope in HoldScope]))  # a later release may add scopes
    .order_by(_HOLD.c.created_time, _HOLD.c.scope, _HOLD.c.target)
)


def place(connection: Connection, dialect: SqlDialect, hold: Hold, audit: AuditEntry) -> None:
    if is_audited(connection, audit):
        return
    insert = dialect.insert_new(_HOLD).values(
        scope=hold.key.scope.value,
        target=hold.key.target,
        reason=clean(hold.reason),
        actor=clean(hold.actor),
        claimed_actor=clean(hold.claimed_actor),
        created_time=hold.created_time,
    )
    if connection.execute(insert.execution_options(preserve_rowcount=True)).rowcount:
        put_audit(connection, audit)


def release(connection: Connection, key: HoldKey, audit: AuditEntry) -> bool:
    if is_audited(connection, audit):
        return True
    removed = connection.execute(delete(_HOLD).where(_HOLD.c.scope == key.scope.value, _HOLD.c.target == key.target))
    if removed.rowcount:
        put_audit(connection, audit)
    return removed.rowcount > 0


def active(connection: Connection) -> list[Hold]:
    return [
        Hold(
            key=HoldKey(HoldScope(row.scope), row.target),
            reason=row.reason,
            actor=row.actor,
            claimed_actor=row.claimed_actor,
            created_time=row.created_time,
        )
        for row in connection.execute(_ACTIVE)
    ]
