"""The life cycle shared by `transaction`, `effect` and `lookup`.

Each implements `GuardedWork` once, for a blocking `Session`. `AsyncBlock` and `SyncBlock` own the sessions and connect
the work to the participant's dispatcher (see `amends.participant._guards`).
"""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import NoReturn, TypeVar

from google.protobuf.message import Message
from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from amends.barrier.claims import GuardedCall
from amends.barrier.databases import commit, connection_of, limit_lock_wait, run_within_deadline, translate_errors
from amends.barrier.errors import BarrierUseError, UndecidedError
from amends.participant import _wire as wire
from amends.participant._guards import Decided, Verdict
from amends.participant.context import current_step
from amends.participant.errors import NotInStep, Rejected, TryLater

WorkT = TypeVar("WorkT", bound="GuardedWork")


def before_commit(work: Callable[[Session], object]) -> None:
    """Run `work` in the current call's transaction, just before the response is committed.

    With `barrier.effect`, that is the transaction that records the effect as done.

    Args:
        work: A sync function that receives the `Session`. In an async handler it runs as in `AsyncSession.run_sync`.
            It is skipped if the handler fails, and an exception from it rolls the transaction back.

    Raises:
        BarrierUseError: The call has no barrier, or `work` is not a sync function.
    """
    try:
        guard = current_step().state.guard
    except NotInStep:
        guard = None
    if not isinstance(guard, AsyncBlock | SyncBlock):
        raise BarrierUseError(
            "there is no barrier.transaction or barrier.effect to join: call this inside or after its block"
        )
    if inspect.iscoroutinefunction(work):
        raise BarrierUseError(f"before_commit takes a sync function of one Session, got {work!r}")
    guard.work.hooks.append(work)


class GuardedWork(ABC):
    """The database operations for one guarded call.

    Attributes:
        verdict: the reply decided on entry, or None if the block runs.
        block_error: the exception that left the block, even if the handler caught it afterwards.
        hooks: the `before_commit` functions.
    """

    def __init__(self, call: GuardedCall) -> None:
        self.call = call
        self.verdict: Verdict | None = None
        self.block_error: BaseException | None = None
        self.hooks: list[Callable[[Session], object]] = []
        self._entered = False

    def enter(self, session: Session) -> None:
        """Claim the key and set `verdict` if the block must not run."""
        with translate_errors():
            connection = connection_of(session)
            limit_lock_wait(connection, self.call)
            verdict, must_commit = self._claim(connection)
        if must_commit:
            commit(session)
        # Only after the commit: the dispatcher sends a verdict even if an exception follows.
        self.verdict, self._entered = verdict, verdict is None

    @abstractmethod
    def _claim(self, connection: Connection) -> tuple[Verdict | None, bool]:
        """Return the verdict, if any, and whether to commit now."""

    @abstractmethod
    def finish(self, session: Session, response: bytes, abort_reason: bytes | None) -> Verdict:
        """Commit the response. After a database error the outcome is unknown."""

    @abstractmethod
    def record(self, session: Session, refusal: Rejected) -> Verdict:
        """Record a rejection if it is final, in a new session, and return the reply."""

    def release(self, session: Session) -> None:  # noqa: B027 - most work holds nothing
        """Stop watching a session that is about to close. A `scoped_session` gives it to later calls."""

    def _check_block_completed(self) -> None:
        if not self._entered:
            raise BarrierUseError(
                "the barrier could not be entered, but the handler returned: let the exception propagate"
            )
        if self.block_error is not None:
            raise BarrierUseError(
                f"{type(self.block_error).__name__} left the barrier's block, but the handler returned: let the "
                "exception propagate, or catch it inside the block"
            ) from self.block_error


class _Block:
    work: GuardedWork

    @property
    def verdict(self) -> Verdict | None:
        return self.work.verdict


class AsyncBlock(_Block):
    """The guard of an async handler."""

    def __init__(self, sessions: Callable[[], AsyncSession]) -> None:
        self._sessions, self._session = sessions, sessions()  # a session connects on first use

    async def open(self, name: str, make: Callable[[GuardedCall], WorkT]) -> WorkT:
        """Guard the current call. Raises `Decided` if the block must not run."""
        work = self.work = make(_attach(self, name))
        try:
            await run_within_deadline(work.call, self._session, work.enter)
        except UndecidedError as error:
            work.verdict = wire.aborted(str(error))
        if work.verdict is not None:
            await self._close()
            raise Decided
        return work

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.work.block_error = error

    def __enter__(self, *_: object) -> NoReturn:
        raise BarrierUseError("a barrier on an async_sessionmaker needs `async with`, in an `async def` handler")

    __exit__ = __enter__

    async def returned(self, response: Message, *, abort_reason: bytes | None) -> Verdict:
        """Commit. A refusal that left the block wins, even if the handler caught it."""
        if isinstance(self.work.block_error, Rejected | TryLater):
            return await self._refuse(self.work.block_error)
        try:
            return await self._session.run_sync(self.work.finish, response.SerializeToString(), abort_reason)
        finally:
            await self._close()

    async def raised(self, fault: BaseException) -> Verdict | None:
        """Roll back, and record a rejection."""
        if isinstance(fault, Rejected):
            return await self._refuse(fault)
        await self._close()
        return None

    async def _refuse(self, refusal: Rejected | TryLater) -> Verdict:
        await self._close()
        if isinstance(refusal, TryLater):
            return wire.try_later(refusal)
        async with self._sessions() as session:
            return await session.run_sync(self.work.record, refusal)

    async def _close(self) -> None:
        self.work.release(self._session.sync_session)
        await self._session.close()


class SyncBlock(_Block):
    """The guard of a sync handler."""

    def __init__(self, sessions: Callable[[], Session]) -> None:
        self._sessions, self._session = sessions, sessions()

    def open(self, name: str, make: Callable[[GuardedCall], WorkT]) -> WorkT:
        """See `AsyncBlock.open`."""
        work = self.work = make(_attach(self, name))
        try:
            work.enter(self._session)
        except UndecidedError as error:
            work.verdict = wire.aborted(str(error))
        if work.verdict is not None:
            self._close()
            raise Decided
        return work

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.work.block_error = error

    async def __aenter__(self, *_: object) -> NoReturn:
        raise BarrierUseError("`async with` on a barrier needs an async_sessionmaker, but it was given a sessionmaker")

    __aexit__ = __aenter__

    def returned(self, response: Message, *, abort_reason: bytes | None) -> Verdict:
        """See `AsyncBlock.returned`."""
        if isinstance(self.work.block_error, Rejected | TryLater):
            return self._refuse(self.work.block_error)
        try:
            return self.work.finish(self._session, response.SerializeToString(), abort_reason)
        finally:
            self._close()

    def raised(self, fault: BaseException) -> Verdict | None:
        """See `AsyncBlock.raised`."""
        if isinstance(fault, Rejected):
            return self._refuse(fault)
        self._close()
        return None

    def _refuse(self, refusal: Rejected | TryLater) -> Verdict:
        self._close()
        if isinstance(refusal, TryLater):
            return wire.try_later(refusal)
        with self._sessions() as session:
            return self.work.record(session, refusal)

    def _close(self) -> None:
        self.work.release(self._session)
        self._session.close()


def _attach(guard: AsyncBlock | SyncBlock, name: str) -> GuardedCall:
    """Make `guard` the guard of the current call. `name` is the public function, for error messages."""
    try:
        step = current_step()
    except NotInStep:
        raise BarrierUseError(
            f"{name} works only inside the handler of a coordinator's call, because it commits with the response: "
            "serve the handler with ParticipantServer and call it from a saga"
        ) from None
    served = step.state.served
    if served is None or step.state.answered:
        raise BarrierUseError(
            f"{name} was opened inside step_context() or after the handler returned, so nothing would commit it; "
            "open it in a handler that a ParticipantServer runs"
        )
    if step.state.guard is not None:
        raise BarrierUseError(f"cannot open {name}: this call has a barrier already; put all its work in one block")
    if served.threaded and isinstance(guard, AsyncBlock):
        raise BarrierUseError(f"{name} needs a sessionmaker in a sync handler, but it was given an async_sessionmaker")
    if not served.threaded and isinstance(guard, SyncBlock):
        raise BarrierUseError(
            f"{name} was given a sessionmaker in an `async def` handler, which would block every other call: use an "
            "async_sessionmaker, or make the handler sync"
        )
    step.state.guard = guard
    return GuardedCall(step, served)
