"""`barrier.lookup`: reports the outcome of an action that ran in `barrier.transaction`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar, cast, overload

from google.protobuf.message import DecodeError, Message
from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from amends._definition.payloads import codec_of, message_class
from amends.barrier import claims
from amends.barrier.claims import GuardedCall
from amends.barrier.databases import is_async
from amends.barrier.errors import BarrierUseError
from amends.barrier.guards import AsyncBlock, GuardedWork, SyncBlock
from amends.participant._guards import Answer, Verdict
from amends.participant.context import Direction
from amends.participant.errors import Rejected

ResponseT = TypeVar("ResponseT")


@overload
def lookup(sessions: async_sessionmaker[AsyncSession], response: type[ResponseT]) -> Awaitable[ResponseT]: ...
@overload
def lookup(sessions: sessionmaker[Session], response: type[ResponseT]) -> ResponseT: ...
def lookup(sessions: Callable[[], Any], response: type[ResponseT]) -> Awaitable[ResponseT] | ResponseT:
    """Reply to a lookup with the action's stored response and abort reason, or with `NOT_FOUND`.

        async def FindAuthorization(self, request, context):
            return await barrier.lookup(sessions, AuthorizeResponse)

    `NOT_FOUND` is sealed, so the action can no longer run, unless the step is retriable. The call exits the handler:
    code after it does not run.

    Args:
        sessions: The session factory that the action uses.
        response: The action's response class: a message or a dataclass.

    Raises:
        BarrierUseError: The barrier cannot be used here.
        TryLater: The database is unreachable.
    """
    if not (hasattr(response, "FromString") or codec_of(response)):
        raise BarrierUseError(f"barrier.lookup needs the action's response class, got {response!r}")
    make = partial(_GuardedLookup, response=message_class(response))
    block = AsyncBlock(sessions) if is_async(sessions) else SyncBlock(sessions)
    return cast("ResponseT", block.open("barrier.lookup", make))  # `open` always raises: a lookup always has a verdict


class _GuardedLookup(GuardedWork):
    def __init__(self, call: GuardedCall, response: type[Message]) -> None:
        super().__init__(call)
        self._response = response

    def _claim(self, connection: Connection) -> tuple[Verdict | None, bool]:
        step = self.call.step
        if step.direction is not Direction.LOOKUP:
            raise BarrierUseError(f"barrier.lookup was called in a step's {step.direction}: use barrier.transaction")
        claim = claims.claim(connection, self.call)
        verdict, must_commit = claims.prepare_reply(connection, claim, self.call)
        assert verdict is not None, "a lookup has no block to run"
        if isinstance(verdict, Answer):
            try:
                self._response.FromString(verdict.response)
            except DecodeError as error:
                raise BarrierUseError(
                    f"the stored response of step {step.step} is not a {self._response.DESCRIPTOR.full_name}: pass "
                    "the action's response class to barrier.lookup"
                ) from error
        return verdict, must_commit

    def finish(self, session: Session, response: bytes, abort_reason: bytes | None) -> Verdict:
        raise BarrierUseError("barrier.lookup failed, but the handler returned: let the exception propagate")

    def record(self, session: Session, refusal: Rejected) -> Verdict:
        return self.call.reject(refusal, sealed=refusal.sealed)
