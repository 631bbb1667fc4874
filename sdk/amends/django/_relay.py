"""The outbox relay on Django's connections."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

from django.db import Error, connections

from amends._shared.threads import ThreadPool
from amends._shared.tracing import untraced
from amends._storage.barrier.errors import UNDEFINED_TABLE, sqlstate_of
from amends._storage.barrier.store import DATABASES
from amends._storage.outbox.errors import OutboxUseError
from amends._storage.outbox.event import Event
from amends._storage.outbox.relay import DEFAULTS, BaseRelay
from amends._storage.outbox.store import LEASE_NAME, WaitingEvent
from amends.django._transactions import CREATE_TABLES, Result, Transaction, alias_for, execute, parse_time, time_sql

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from django.db.backends.base.base import BaseDatabaseWrapper

    from amends._client.client import SagaClient
    from amends._client.sync_client import SyncSagaClient
    from amends._storage.outbox.options import RelayOptions
    from amends._storage.outbox.publisher import Publisher
    from amends._storage.outbox.store import RelayStore

T = TypeVar("T")

_NOW = {
    "postgresql": "CAST(extract(epoch FROM clock_timestamp()) AS FLOAT)",
    "sqlite": "((julianday('now') - 2440587.5) * 86400.0)",
}
_EVENT_COLUMNS = ("event_id", "topic", "key", "payload", "content_type", "type_name", "saga_id", "step")


class Relay(BaseRelay):
    """Delivers the starts of `start_saga` at least once. `manage.py amends_relay` runs one.

        with amends.django.Relay(client=client):  # in a thread; `async with` runs it on the event loop
            ...

    It behaves like `amends.outbox.Relay`, and shares that relay's lease. It connects with Django's settings.

    Args:
        publisher: The destination of other events, if SQLAlchemy code writes them to the same outbox.
        options: Timeouts and limits.
        client: An open client, which may be embedded. A threaded relay needs a `SyncSagaClient`.
        using: The alias of the outbox's database. By default, the routers choose it for the `amends` app.

    Raises:
        OutboxUseError: The database is not PostgreSQL or SQLite.
    """

    def __init__(
        self,
        publisher: Publisher | None = None,
        options: RelayOptions = DEFAULTS,
        *,
        client: SagaClient | SyncSagaClient | None = None,
        using: str | None = None,
    ) -> None:
        if publisher is not None and not hasattr(publisher, "publish"):
            raise OutboxUseError(f"{type(publisher).__name__} is not a Publisher. Pass a client as Relay(client=...).")
        super().__init__(_Database(outbox_alias(using)), publisher, options, client)


def outbox_alias(using: str | None) -> str:
    """Return the alias of a supported database."""
    alias = alias_for("OutboxEvent", using, OutboxUseError)
    if (vendor := connections[alias].vendor) not in DATABASES:
        raise OutboxUseError(f"The outbox supports only PostgreSQL and SQLite, but database {alias!r} is {vendor}")
    return alias


def explain(problem: Exception, alias: str) -> Exception:
    """See `RelayDatabase.explain`."""
    undefined = sqlstate_of(problem.__cause__) == UNDEFINED_TABLE or "no such table" in str(problem)
    if not (undefined and "amends_outbox" in str(problem)):
        return problem
    return OutboxUseError(f"The outbox tables are missing: {CREATE_TABLES.format(alias=alias)}")


class _Database:
    """A `RelayDatabase` with its own thread, and so its own connection."""

    threaded = True

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._thread = ThreadPool(1, thread_name_prefix="amends-outbox")

    async def run(self, work: Callable[[RelayStore], T]) -> T:
        def transact() -> T:
            with untraced():  # Each poll would be a trace.
                return self._transact(work)

        return await asyncio.get_running_loop().run_in_executor(self._thread, transact)

    def explain(self, problem: Exception) -> Exception:
        return explain(problem, self._alias)

    def close(self) -> None:
        self._thread.submit(connections.close_all)
        self._thread.shutdown()

    def _transact(self, work: Callable[[RelayStore], T]) -> T:
        """Keep the connection between polls whatever `CONN_MAX_AGE` says, unless it failed or belongs to a pool."""
        connection, keep = connections[self._alias], False
        try:
            if not connection.get_autocommit():
                connection.set_autocommit(True)
            transaction = Transaction(connection)
            try:
                result = work(_Statements(connection))
            except BaseException:
                transaction.rollback()
                raise
            transaction.commit()
            keep = not connection.settings_dict["OPTIONS"].get("pool")
            return result
        finally:
            if not keep:
                with suppress(Error):
                    connection.close()


class _Statements:
    """A `RelayStore` on a connection."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._connection, self._now = connection, _NOW[connection.vendor]

    def _execute(self, sql: str, **values: object) -> Result:
        return execute(self._connection, sql, {"name": LEASE_NAME, **values})

    def can_deliver(self, holder: str) -> bool:
        if not self._execute("SELECT 1 FROM amends_outbox LIMIT 1").rows:
            return False
        taken = f"SELECT 1 FROM amends_outbox_relay WHERE holder <> %(holder)s AND expire_s >= {self._now}"
        return not self._execute(taken, holder=holder).rows

    def acquire_lease(self, holder: str, lease_s: float) -> bool:
        self._execute(
            "INSERT INTO amends_outbox_relay (name, holder, expire_s) VALUES (%(name)s, '', 0) ON CONFLICT DO NOTHING"
        )
        taking = (
            f"UPDATE amends_outbox_relay SET holder = %(holder)s, expire_s = {self._now} + %(lease_s)s "
            f"WHERE name = %(name)s AND (holder = %(holder)s OR expire_s < {self._now})"
        )
        return self._execute(taking, holder=holder, lease_s=lease_s).written == 1

    def release_lease(self, holder: str) -> None:
        sql = "UPDATE amends_outbox_relay SET expire_s = 0 WHERE name = %(name)s AND holder = %(holder)s"
        self._execute(sql, holder=holder)

    def next_events(self, without: Collection[str], limit: int, *, refused: bool) -> list[WaitingEvent]:
        keys, values = _listed(without)
        conditions = ["1 = 1", *([f'"key" NOT IN ({keys})'] if values else [])]
        if not refused:
            conditions.append('"key" NOT IN (SELECT "key" FROM amends_outbox WHERE attempt_count > 0)')
        columns = ", ".join(f'"{name}"' for name in _EVENT_COLUMNS)
        rows = self._execute(
            f"SELECT id, attempt_count, CAST(headers AS TEXT), {time_sql(self._connection, 'create_time')}, {columns} "
            f"FROM amends_outbox WHERE {' AND '.join(conditions)} ORDER BY id LIMIT %(limit)s",
            limit=int(limit),
            **values,
        ).rows
        if rows and self._connection.vendor == "postgresql":
            self._execute("UPDATE amends_outbox_relay SET holder = holder WHERE name = %(name)s")
        return [_waiting(*row) for row in rows]

    def delete_events(self, numbers: Collection[int]) -> None:
        parameters, values = _listed(numbers)
        self._execute(f"DELETE FROM amends_outbox WHERE id IN ({parameters})", **values)

    def record_failure(self, number: int, error: str) -> None:
        sql = "UPDATE amends_outbox SET attempt_count = attempt_count + 1, last_error = %(error)s WHERE id = %(id)s"
        self._execute(sql, id=number, error=error)


def _listed(items: Collection[object]) -> tuple[str, dict[str, object]]:
    """Return the placeholders and parameters of an IN list."""
    values = {f"item{number}": each for number, each in enumerate(items)}
    return ", ".join(f"%({name})s" for name in values), values


def _waiting(number: int, attempt_count: int, headers: str, created: object, *columns: Any) -> WaitingEvent:
    values = dict(zip(_EVENT_COLUMNS, columns, strict=True))
    event = Event(headers=json.loads(headers), create_time=parse_time(created), **values)
    return WaitingEvent(number=number, attempt_count=attempt_count, event=event)
