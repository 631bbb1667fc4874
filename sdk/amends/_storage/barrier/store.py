"""The port between the barrier and a database library.

A claim is the first write of its transaction. On PostgreSQL it waits for a duplicate that claimed the same row, and on
SQLite for any other writer. A row that it then reads holds the duplicate's final result.

The application owns the connection, which may go through a pooler. No statement changes a session setting. None returns
a PostgreSQL timestamp, because psycopg parses those only in the ISO `DateStyle`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Final, Protocol, TypeVar

from amends._storage.barrier.errors import BarrierUseError, UndecidedError
from amends._storage.barrier.rules import RowState

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager
    from datetime import datetime

T = TypeVar("T")
Values = Mapping[str, object]

DATABASES: Final = frozenset({"postgresql", "sqlite"})
MAX_CLAIM_ATTEMPTS = 5
RESUMED = "its body was run again"

SET_LOCK_TIMEOUT = (
    "SELECT set_config('lock_timeout', CASE WHEN current_setting('lock_timeout')::interval "
    "BETWEEN interval '1 ms' AND CAST(CAST({limit} AS text) AS interval) THEN current_setting('lock_timeout') "
    "ELSE CAST({limit} AS text) END, true)"
)
"""`limit` is the library's placeholder for a parameter."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """The row of one key. `amends.barrier.tables` describes the columns."""

    key: str
    method: str
    state: RowState
    request_hash: bytes | None
    response: bytes | None
    abort_reason: bytes | None
    code: str | None
    message: str | None
    reason: str | None


def check_database(name: str) -> None:
    """Raise `BarrierUseError` unless the barrier supports this kind of database."""
    if name not in DATABASES:
        raise BarrierUseError(
            f"the barrier supports PostgreSQL and SQLite, not {name}; to implement it for another "
            "database, see docs/reference/barrier-protocol.md"
        )


class Store(ABC):
    """The barrier's tables on one connection. Every method blocks.

    A statement begins a transaction if none is open. It raises `BarrierUseError` if the connection cannot run one that
    the barrier alone commits. tests/sdk/barrier/conformance is the acceptance suite.
    """

    transaction_name: ClassVar[str]
    lookup_name: ClassVar[str]
    lookup_usage: ClassVar[str]
    """The adapter's public functions, for error messages."""

    cancellable = False
    """Whether a lock wait ends when its task is cancelled. Otherwise it needs a lock timeout."""

    @property
    @abstractmethod
    def on_postgresql(self) -> bool:
        """Whether the database is PostgreSQL."""

    @abstractmethod
    def translate_errors(self) -> AbstractContextManager[None]:
        """Translate database errors. Use it only while the call has done no work and committed nothing.

        Raises:
            BarrierUseError: the tables are missing, or the connection is misconfigured.
            UndecidedError: a concurrent transaction conflicts with this one.
            TryLater: the database is unavailable.
        """

    @abstractmethod
    def commit(self) -> None:
        """Commit. After any error the outcome is unknown. Raises `UndecidedError` if a standby may lack the commit."""

    @abstractmethod
    def close(self) -> None:
        """Roll back an open transaction, and stop watching it. Safe to repeat."""

    @abstractmethod
    def lend(self) -> None:
        """Give the open transaction to the handler, and forbid it to commit."""

    @abstractmethod
    def check_lent(self) -> None:
        """Raise `BarrierUseError` if the handler has ended or broken the transaction."""

    @abstractmethod
    def flush(self) -> None:
        """Send the handler's pending writes."""

    @abstractmethod
    def read(self, ledger: str, key: str) -> Row | None:
        """Return a key's row, or None."""

    @abstractmethod
    def insert(self, values: Values) -> bool:
        """Insert a row unless its key has one. Return whether it was inserted."""

    @abstractmethod
    def transition(self, ledger: str, key: str, *, was: RowState, values: Values, unless_resumed: bool = False) -> bool:
        """Update a key's row if its state is `was`. Return whether it was updated."""

    @abstractmethod
    def reopen(self, ledger: str, row: Row) -> bool:
        """Claim a `done` row again. Return False if a duplicate has replaced its response."""

    @abstractmethod
    def rewrite(self, ledger: str, key: str) -> bool:
        """Update a row without changing it. Return whether it exists."""

    @abstractmethod
    def forgotten_before(self) -> datetime | None:
        """Return the horizon, before which rows may have been purged. None if no purge has run."""

    @abstractmethod
    def move_horizon(self, to: datetime) -> None:
        """Advance the horizon. It never moves back."""

    @abstractmethod
    def delete_forgotten(self, *, before: datetime, limit: int) -> int:
        """Delete up to `limit` rows of steps older than `before`, oldest first. Return the count."""

    @abstractmethod
    def set_lock_timeout(self, limit: str) -> None:
        """Run `SET_LOCK_TIMEOUT`, which lowers PostgreSQL's `lock_timeout` for this transaction."""

    def claim_or_read(self, values: Values) -> Row | None:
        """Insert a row and return None, or return the existing row. Raises `UndecidedError` if it keeps vanishing."""
        for _ in range(MAX_CLAIM_ATTEMPTS):
            if self.insert(values):
                return None
            row = self.read(str(values["ledger"]), str(values["key"]))
            if row is not None:
                return row
        raise UndecidedError(f"the row of key {values['key']} keeps changing; retry later")

    def touch(self, ledger: str, key: str) -> None:
        """Rewrite a row unchanged, so that the next commit waits until a synchronous standby has it.

        PostgreSQL shows a row that no standby received if the primary restarted, or the wait was cancelled, during the
        row's commit. A commit that wrote nothing does not wait. Raises `UndecidedError` if the row is gone.
        """
        if self.on_postgresql and not self.rewrite(ledger, key):
            raise UndecidedError(f"the row of key {key} has just been deleted; retry later")

    def mark_resumed(self, ledger: str, key: str) -> bool:
        """Record that a `started` effect runs again, for an earlier attempt that may still be running to see."""
        return self.transition(ledger, key, was=RowState.STARTED, values={"message": RESUMED})


class AsyncStore(Protocol):
    """Runs work on a `Store` without blocking the event loop."""

    async def run(self, work: Callable[[Store], T]) -> T:
        """Run `work`."""
        ...

    async def claim(self, work: Callable[[Store], None], limit_s: float | None) -> bool:
        """Run `work`, which may wait for a lock. Return False if it was cancelled after `limit_s` seconds."""
        ...

    async def close(self) -> None:
        """See `Store.close`."""
        ...
