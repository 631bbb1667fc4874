"""`barrier.transaction`: commits a handler's work, its barrier row and its response in one transaction."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, TypeVar, overload
from weakref import WeakSet

from sqlalchemy import Connection, event
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from amends.barrier import claims, statements
from amends.barrier.claims import Claim
from amends.barrier.databases import commit, connection_of, is_async, limit_lock_wait, translate_errors
from amends.barrier.errors import BarrierUseError, UndecidedError
from amends.barrier.guards import AsyncBlock, GuardedWork, SyncBlock
from amends.barrier.rules import Query, RowState, Rule, rule_for
from amends.participant import _wire as wire
from amends.participant._guards import Answer, Verdict
from amends.participant.context import Direction, StoredAction
from amends.participant.errors import Rejected

AsyncSessionT = TypeVar("AsyncSessionT", bound=AsyncSession)
SessionT = TypeVar("SessionT", bound=Session)

_LENT: WeakSet[Session] = WeakSet()
"""The sessions that handlers hold. One listener watches them all, because a listener per session is slow."""


@overload
def transaction(sessions: async_sessionmaker[AsyncSessionT]) -> AbstractAsyncContextManager[AsyncSessionT]: ...
@overload
def transaction(sessions: sessionmaker[SessionT]) -> AbstractContextManager[SessionT]: ...
def transaction(sessions: Callable[[], Any]) -> AbstractAsyncContextManager[Any] | AbstractContextManager[Any]:
    """Run an action's or compensation's database work once per key, however calls are repeated or reordered.

        async with barrier.transaction(sessions) as session:  # in a sync handler: `with` and a sessionmaker
            ...

    A repeated call gets the stored reply, and the block is skipped. The barrier commits after the handler returns, so
    `session.commit()` raises; savepoints are allowed. Raising `Rejected` inside or after the block rolls the work back.
    For compensatable and pivot steps the rejection is recorded and final. Any other exception also rolls back, and the
    coordinator retries.

    Args:
        sessions: A session factory for a PostgreSQL (READ COMMITTED) or SQLite database that has `TABLES`. In-memory
            SQLite shares one connection, so it supports only one call at a time.

    Raises:
        BarrierUseError: The barrier cannot be used here.
        TryLater: The database is unreachable or read-only, or the pool is exhausted.
    """
    return AsyncTransaction(sessions) if is_async(sessions) else SyncTransaction(sessions)


class AsyncTransaction(AsyncBlock):
    """The context manager for an async handler."""

    async def __aenter__(self) -> AsyncSession:
        await self.open("barrier.transaction", GuardedTransaction)
        return self._session

    @property
    def plain_session(self) -> Session:
        """The sync session behind the block's `AsyncSession`."""
        return self._session.sync_session


class SyncTransaction(SyncBlock):
    """The context manager for a sync handler."""

    def __enter__(self) -> Session:
        self.open("barrier.transaction", GuardedTransaction)
        return self._session

    @property
    def plain_session(self) -> Session:
        """The block's session."""
        return self._session


class GuardedTransaction(GuardedWork):
    """Lends a transaction to the handler, forbids committing it, and detects if the handler ended it another way."""

    def enter(self, session: Session) -> None:
        """Claim the key, then watch the session."""
        if self.call.step.direction is Direction.LOOKUP:
            raise BarrierUseError(
                "barrier.transaction was opened in a lookup: the whole handler should be "
                "`return await barrier.lookup(sessions, ResponseType)`, without await if it is sync"
            )
        super().enter(session)
        if self._entered:
            self._transaction = session.get_transaction()
            _LENT.add(session)

    def _claim(self, connection: Connection) -> tuple[Verdict | None, bool]:
        claim = claims.claim(connection, self.call)
        if claim.rule is Rule.RUN and claim.row is not None and claim.row.state is RowState.DONE:  # the action's row
            self.call.step.state.stored_action = StoredAction(claim.row.method, claim.row.response or b"")
        self._root = connection.get_transaction()
        return claims.prepare_reply(connection, claim, self.call)

    def finish(self, session: Session, response: bytes, abort_reason: bytes | None) -> Verdict:
        """Commit the handler's work together with its response."""
        self._check_block_completed()
        if session.get_transaction() is not self._transaction or self._root is None or not self._root.is_active:
            raise BarrierUseError(
                "the session's transaction was ended inside the barrier's block by rollback(), close() or reset(): "
                "raise Rejected to undo everything, or use begin_nested() to undo a part"
            )
        for hook in self.hooks:
            hook(session)
        session.flush()  # separately, because an error in the commit discards the connection
        step = self.call.step
        done = {"state": RowState.DONE.value, "response": response, "abort_reason": abort_reason}
        if not statements.transition(connection_of(session), step.ledger, step.key, was=RowState.RUNNING, values=done):
            raise BarrierUseError(
                f"the amends_barrier row of key {step.key} has changed: the handler modified it, or rolled back to a "
                "savepoint from before the block"
            )
        self.release(session)
        commit(session)
        return Answer(response=response, abort_reason=abort_reason)

    def release(self, session: Session) -> None:
        """Allow commits again."""
        _LENT.discard(session)

    def record(self, session: Session, refusal: Rejected) -> Verdict:
        """Record the rejection. If another call claimed the key since the rollback, its row decides the reply."""
        call, final = self.call, claims.storable(refusal)
        if not call.records(refusal):
            return call.reject(refusal, sealed=False)
        try:
            with translate_errors():
                connection = connection_of(session)
                limit_lock_wait(connection, call)
                row = statements.claim_or_read(
                    connection, {**call.own_row(RowState.REJECTED), **claims.columns_of(final)}
                )
                if row is None:
                    claims.check_not_purged(connection, call)
                else:
                    statements.touch(connection, call.step.ledger, row.key)
        except UndecidedError as error:
            return wire.aborted(str(error))
        commit(session)
        if row is None:
            return call.reject(final, sealed=True)
        if row.request_hash is not None and row.request_hash != call.request_hash:
            return wire.aborted(f"key {call.step.key} was used for another request in the meantime")
        verdict = claims.verdict_of(Claim(rule_for(Query.ACTION, row.state), row), call)
        assert verdict is not None, "an existing row always decides the reply"
        return verdict


@event.listens_for(Session, "before_commit")
def _forbid_commit(session: Session) -> None:
    # SQLAlchemy also fires this event when it releases a savepoint, which is allowed.
    if session in _LENT and not session.in_nested_transaction():
        raise BarrierUseError(
            "the barrier commits this session together with the response: leave the commit out "
            "(session.flush() and savepoints are allowed)"
        )
