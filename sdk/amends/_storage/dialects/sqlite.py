"""SQLite."""

from collections.abc import Collection
from typing import Any

from amends._storage.dialects.base import Dialect, Execute

TRANSACTION_ROLLBACK = "40000"
"""The SQLSTATE that stands for an error at which SQLite has rolled back the whole transaction."""


class Sqlite(Dialect):
    """An insert waits for any other writer, so nothing else needs a lock."""

    now_s = "((julianday('now') - 2440587.5) * 86400.0)"
    is_file = True
    count_writes = "SELECT total_changes(), (SELECT count(*) FROM sqlite_master)"

    def has_rolled_back(self, execute: Execute, sqlstates: Collection[str | None]) -> bool:
        return TRANSACTION_ROLLBACK in sqlstates

    def is_autocommit(self, connection: Any) -> bool:
        driver = connection.connection.driver_connection
        if getattr(driver, "in_transaction", False):
            return False  # the application issued BEGIN itself, as SQLAlchemy's SQLite documentation recommends
        return getattr(driver, "isolation_level", "") is None or getattr(driver, "autocommit", None) is True
