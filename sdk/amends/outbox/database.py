"""Runs the relay's transactions on sync or async sessions."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from amends._shared.threads import ThreadPool
from amends._shared.tracing import untraced
from amends.barrier.databases import commit_replicated
from amends.outbox.statements import SessionRelayStore
from amends.outbox.tables import OUTBOX
from amends.outbox.writing import check_database, translate_error

if TYPE_CHECKING:
    from collections.abc import Callable

    from amends._storage.outbox.store import RelayStore

T = TypeVar("T")

Sessions: TypeAlias = "sessionmaker[Any] | async_sessionmaker[Any]"  # Any: the session class


class Database:
    """A `RelayDatabase` on SQLAlchemy. Sync sessions run in a dedicated thread."""

    def __init__(self, sessions: Sessions) -> None:
        session = sessions()  # never used, so it opens no connection
        check_database(session.sync_session if isinstance(session, AsyncSession) else session)
        self._sessions = sessions
        self._thread = ThreadPool(1, thread_name_prefix="amends-outbox")

    @property
    def threaded(self) -> bool:
        """Whether the sessions are sync and therefore not tied to an event loop."""
        return isinstance(self._sessions, sessionmaker)

    async def run(self, work: Callable[[RelayStore], T]) -> T:
        """Run `work` in one transaction. Database errors propagate. Tracing is off, because a relay polls."""
        if isinstance(self._sessions, async_sessionmaker):
            with untraced():
                async with self._sessions() as session:
                    result: T = await session.run_sync(_transact, work)
                    return result
        return await asyncio.get_running_loop().run_in_executor(self._thread, self._run_sync, self._sessions, work)

    def explain(self, problem: Exception) -> Exception:
        """See `RelayDatabase`."""
        return translate_error(problem)

    def close(self) -> None:
        """Wait for the running transaction and stop the thread."""
        self._thread.shutdown()

    @staticmethod
    def _run_sync(sessions: sessionmaker[Any], work: Callable[[RelayStore], T]) -> T:  # Any: as above
        with untraced(), sessions() as session:
            return _transact(session, work)


def _transact(session: Session, work: Callable[[RelayStore], T]) -> T:
    session.begin()
    result = work(SessionRelayStore(session))
    commit_replicated(session, session.connection(bind_arguments={"clause": OUTBOX}))
    return result
