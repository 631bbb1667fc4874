"""Detects a PostgreSQL commit that no synchronous standby has confirmed.

If the wait for the standby is cancelled, PostgreSQL reports success with only a warning, and a failover can lose the
transaction. Each connection gets one listener that counts these warnings, so a commit costs no extra round trip.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from amends.barrier.errors import UndecidedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection
    from sqlalchemy.orm import Session

STANDBY_WAIT = "SyncRepWaitForLSN"
"""The server function that sends the warning, which has no SQLSTATE of its own and a localised text."""

NOTICES_KEPT = 50
_BELOW_WARNING = ("NOTICE:", "INFO:", "LOG:", "DEBUG:")


def commit_replicated(session: Session, connection: Connection) -> None:
    """Commit the session. Raises `UndecidedError` if the wait for a synchronous standby was cancelled."""
    if connection.dialect.name != "postgresql":
        session.commit()
        return
    waits: _CancelledWaits | None = connection.info.get(_CancelledWaits)
    if waits is None:
        waits = connection.info[_CancelledWaits] = _CancelledWaits(connection)
    if waits.hidden:
        connection.exec_driver_sql("SET LOCAL client_min_messages = warning")
    before = waits.count
    session.commit()
    if waits.count != before:
        raise UndecidedError("no synchronous standby has confirmed the commit, so a failover may lose it; retry later")


class _CancelledWaits:
    """Counts one connection's warnings. `hidden` means that its settings suppress them."""

    def __init__(self, connection: Connection) -> None:
        self.count = 0
        self.hidden = connection.exec_driver_sql("SHOW client_min_messages").scalar() == "error"
        driver: Any = connection.connection.driver_connection  # SQLAlchemy does not type the driver's connection
        if hasattr(driver, "add_notice_handler"):
            driver.add_notice_handler(self._on_psycopg_notice)
        elif hasattr(driver, "add_log_listener"):
            driver.add_log_listener(self._on_asyncpg_message)
        elif hasattr(driver, "notices"):
            driver.notices = _Notices(self._on_listed_notice)

    def _on_psycopg_notice(self, notice: Any) -> None:
        self.count += notice.source_function == STANDBY_WAIT

    def _on_asyncpg_message(self, _connection: object, message: Any) -> None:
        self.count += message.server_source_function == STANDBY_WAIT

    def _on_listed_notice(self, notice: str | dict[bytes, bytes]) -> None:
        if isinstance(notice, str):  # psycopg2 gives only the text, so any warning counts
            self.count += not notice.startswith(_BELOW_WARNING)
        else:  # pg8000
            self.count += notice.get(b"R") == STANDBY_WAIT.encode()


class _Notices(list[Any]):
    """The `notices` list of a driver without listeners."""

    def __init__(self, listener: Callable[[Any], None]) -> None:
        super().__init__()
        self._listener = listener

    def append(self, notice: Any, /) -> None:
        self._listener(notice)
        super().append(notice)
        del self[:-NOTICES_KEPT]
