"""`barrier.purge`: deletes the rows of old steps.

The horizon advances first, in its own transaction. A call that finds no row can therefore tell whether it may have been
purged. Rows and calls both carry the step's time by the coordinator's clock.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, cast, overload

from sqlalchemy.ext.asyncio import async_sessionmaker

from amends.barrier import statements
from amends.barrier.databases import commit, connection_of, is_async, translate_errors
from amends.barrier.errors import BarrierUseError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from sqlalchemy.ext.asyncio import AsyncSession
    from sqlalchemy.orm import Session, sessionmaker

MIN_AGE = timedelta(hours=1)
DEFAULT_AGE = timedelta(days=60)
DEFAULT_BATCH_SIZE = 1_000


@overload
def purge(
    sessions: async_sessionmaker[AsyncSession], *, older_than: timedelta = ..., batch_size: int = ...
) -> Awaitable[int]: ...
@overload
def purge(sessions: sessionmaker[Session], *, older_than: timedelta = ..., batch_size: int = ...) -> int: ...
def purge(
    sessions: Callable[[], Any],
    *,
    older_than: timedelta = DEFAULT_AGE,
    batch_size: int = DEFAULT_BATCH_SIZE,
) -> Awaitable[int] | int:
    """Delete the rows of old steps. Safe to repeat, interrupt, and run in parallel with calls and other purges.

    Later calls for a purged step fail with `ABORTED`, and an operator must resolve them. Keep rows for longer than any
    step can be retried, including retries of dead letters.

    Args:
        sessions: The session factory that the handlers use.
        older_than: The minimum age since the action's first attempt. At least one hour.
        batch_size: The number of rows to delete per transaction.

    Returns:
        The number of rows deleted.

    Raises:
        BarrierUseError: An argument is invalid, or the tables are missing.
        TryLater: The database is unreachable.
    """
    horizon = _horizon(older_than)
    if not isinstance(cast("object", batch_size), int | float) or batch_size < 1:
        raise BarrierUseError(f"batch_size must be a positive integer, got {batch_size!r}")
    if is_async(sessions):
        return _purge_async(sessions, horizon, batch_size)
    with sessions() as session:
        return _purge(session, horizon, batch_size)


def _horizon(older_than: object) -> datetime:
    if not isinstance(older_than, timedelta) or older_than < MIN_AGE:
        raise BarrierUseError(f"older_than must be a timedelta of at least one hour, got {older_than!r}")
    now = datetime.now(UTC)
    return now - min(older_than, now - datetime.fromtimestamp(0, UTC))  # timedelta.max would overflow


async def _purge_async(sessions: Callable[[], AsyncSession], horizon: datetime, batch_size: int) -> int:
    async with sessions() as session:
        return await session.run_sync(_purge, horizon, batch_size)


def _purge(session: Session, horizon: datetime, batch_size: int) -> int:
    with translate_errors():
        statements.move_horizon(connection_of(session), horizon)
    commit(session)
    total = 0
    while True:
        deleted = statements.delete_forgotten(connection_of(session), before=horizon, limit=batch_size)
        commit(session)
        total += deleted
        if deleted < batch_size:
            return total
