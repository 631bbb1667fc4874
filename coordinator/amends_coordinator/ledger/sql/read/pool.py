"""A pool of reader threads, so that a slow query blocks neither the event loop nor the writer."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, TypeVar

from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from amends_coordinator.ledger.sql.connection import unavailable
from amends_coordinator.ports.ledger import LedgerUnavailableError

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection

    from amends_coordinator.ledger.sql.dialect import SqlDialect

T = TypeVar("T")

FOREVER_S = 1e6
"""A finite substitute for an infinite timeout."""


class ReadPool:
    def __init__(self, dialect: SqlDialect, *, connections: int) -> None:
        self._dialect = dialect
        self._engine = dialect.reader_engine(connections)
        self._engine.update_execution_options(keyring=dialect.keyring)
        self._bound_s = min(dialect.response_timeout_s, FOREVER_S)
        self._threads = ThreadPoolExecutor(max_workers=connections, thread_name_prefix="ledger-read")

    async def run(self, query: Callable[[Connection], T]) -> T:
        """Run a query in one transaction. Raises `LedgerUnavailableError` if the database fails."""
        loop, running = asyncio.get_running_loop(), _RunningQuery()
        timer = loop.call_later(self._bound_s, running.interrupt)
        try:
            return await loop.run_in_executor(self._threads, self._execute, query, running)
        except DBAPIError as error:
            raise unavailable(self._dialect, error) from error
        except SQLAlchemyError as error:
            raise LedgerUnavailableError(f"the ledger at {self._dialect.place} can't be read: {error}") from error
        finally:
            timer.cancel()

    def close(self) -> None:
        """Wait for running queries, then close the connections."""
        self._threads.shutdown(wait=True)
        self._engine.dispose()

    def _execute(self, query: Callable[[Connection], T], running: _RunningQuery) -> T:
        try:
            return self._execute_once(query, running)
        except DBAPIError as error:
            if running.was_interrupted or not error.connection_invalidated:
                raise
        return self._execute_once(query, running)  # The connection died while idle, and the pool has been reset.

    def _execute_once(self, query: Callable[[Connection], T], running: _RunningQuery) -> T:
        with self._engine.connect() as connection:
            running.callback = self._dialect.interrupter(connection)
            try:
                self._dialect.begin_read(connection)
                return query(connection)
            finally:
                running.callback = None


class _RunningQuery:
    """Lets the event loop break the connection of a running query."""

    def __init__(self) -> None:
        self.callback: Callable[[], None] | None = None
        self.was_interrupted = False

    def interrupt(self) -> None:
        self.was_interrupted = True
        if (callback := self.callback) is not None:
            callback()
