"""An effect that the client performs itself: announced before its block, and reported after it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Generic, NoReturn, TypeVar, cast

from amends._client.arguments import pack
from amends._client.handle import action_intent, unpack
from amends._client.session import Session
from amends._definition.payloads import to_message
from amends._formats import escape
from amends.errors import (
    AmendsError,
    DefinitionError,
    SagaCompensated,
    SagaCompensationFailed,
    SagaNotRunningError,
    StepRejected,
)
from amends.results import SagaFailure
from amends.v1.saga_pb2 import RESOLUTION_DID_NOT_HAPPEN, Intent
from amends.v1.saga_service_pb2 import AnnounceStepRequest, ReportStepRequest

U = TypeVar("U")

CLEANUP_TIMEOUT_S = 2.0
"""How long a cancelled task may spend on a last request. If that fails, the coordinator's timeouts take over."""


class SagaEffect(Generic[U]):
    """An announced effect. Call `done` or `reject` before its block ends.

    Attributes:
        key: The idempotency key, "{saga_id}/{step}/action". It stays the same when the saga is resumed.
        key_uuid: The key as a UUID string.
        recorded: In a resumed saga, the value that an earlier run passed to `done`. Skip the work unless it is None.
    """

    def __init__(
        self, session: Session, intent: Intent, undo_type: type[U], deadline_s: float, report: ReportStepRequest
    ) -> None:
        self.key, self.key_uuid = intent.idempotency_key, intent.idempotency_key_uuid
        self.recorded: U | None = None
        if intent.state != Intent.STATE_PENDING:
            self.recorded = unpack(intent.response, undo_type, f"the report of step {intent.step!r}")
        self._now, self._undo_type, self._deadline_s, self._report = session.now, undo_type, deadline_s, report

    @property
    def remaining(self) -> timedelta:
        """The time left for the effect. Blocking code must use it as the timeout of its own I/O.

        Raises:
            TimeoutError: No time is left. The compensation may already be running.
        """
        left_s = self._deadline_s - self._now()
        if left_s <= 0:
            raise TimeoutError(f"the effect {self._report.step!r} timed out")
        return timedelta(seconds=left_s)

    def done(self, undo_request: U) -> None:
        """Record that the effect happened, with the request that undoes it."""
        message = to_message(self._undo_type, undo_request, f"the undo request of step {self._report.step!r}")
        packed = pack(message, "undo_request")
        self._decide()
        self._report.compensation_request.CopyFrom(packed)

    def reject(self, message: str) -> NoReturn:
        """Record that the effect did not happen and never will, and raise `StepRejected`."""
        self._decide()
        self._report.error_message = shorten(message)
        raise _rejected(self._report.step, message)

    def _decide(self) -> None:
        if not self._report.outcome_unknown:
            raise DefinitionError(f"step {self._report.step!r}: call done() or reject() only once")
        self._report.outcome_unknown = False


@asynccontextmanager
async def announced(
    session: Session, request: AnnounceStepRequest, undo_type: type[U]
) -> AsyncGenerator[SagaEffect[U]]:
    """Announce an effect, and report it however the block ends. This does not interrupt the block at its timeout."""
    intent, deadline_s = await _announce(session, request)
    if intent.state == Intent.STATE_REJECTED or intent.resolution == RESOLUTION_DID_NOT_HAPPEN:
        raise _rejected(request.step, intent.last_error)
    report, doing = ReportStepRequest(step=request.step, outcome_unknown=True), f"reporting step {request.step!r} of"
    effect = SagaEffect(session, intent, undo_type, deadline_s, report)
    is_new = intent.state == Intent.STATE_PENDING
    try:
        if is_new:
            _ = effect.remaining  # a resumed effect may have expired
        yield effect
        if is_new and report.outcome_unknown:
            raise DefinitionError(f"step {request.step!r}: call effect.done(...) or effect.reject(...) in the block")
    except BaseException as error:
        if is_new or not report.outcome_unknown:
            if report.outcome_unknown:
                report.error_message = describe(error)
            try:
                async with asyncio.timeout(None if isinstance(error, Exception) else CLEANUP_TIMEOUT_S):
                    await session.send(session.rpcs.ReportStep, report, doing)
            except (AmendsError, TimeoutError) as unsent:
                error.add_note(f"Step {request.step!r} could not be reported: {describe(unsent)}")
        raise
    if not report.outcome_unknown:
        response = await session.send(session.rpcs.ReportStep, report, doing)
        if response.HasField("saga_failure"):
            raise session.not_running(response.saga_failure)


async def _announce(session: Session, request: AnnounceStepRequest) -> tuple[Intent, float]:
    """Return the effect's intent and its deadline on the loop's clock."""
    doing = f"announcing step {request.step!r} of"
    try:
        response, sent_s = await session.send_timed(session.rpcs.AnnounceStep, request, doing)
    except SagaNotRunningError:
        # A committed saga accepts no announcement, but a resumed run must still get past its finished effects.
        saga = await session.read()
        intent = action_intent(saga, request.step)
        if saga.HasField("failure") or not saga.point_of_no_return_passed or not intent.step or intent.method:
            raise
        return intent, session.now()
    return response.intent, sent_s + response.remaining_timeout.ToTimedelta().total_seconds()


def describe(error: BaseException) -> str:
    """Describe an exception for the ledger.

    The messages of participants and other libraries are left out. They may hold secrets, and the audit log keeps an
    abort's reason unencrypted.
    """
    if isinstance(error, BaseExceptionGroup):
        return describe(cast("BaseExceptionGroup[BaseException]", error).exceptions[0])
    if isinstance(error, StepRejected):
        return shorten(f"StepRejected: {error.reason} at step {error.step}")
    if isinstance(error, SagaCompensated | SagaCompensationFailed | SagaNotRunningError):
        return type(error).__name__
    return shorten(f"{type(error).__name__}: {error}" if isinstance(error, AmendsError) else type(error).__name__)


def shorten(reason: object) -> str:
    """Cut a reason to the API's 512 bytes, so that its length never prevents a rollback."""
    return escape(str(reason)[:512]).encode()[:512].decode(errors="ignore")


def _rejected(step: str, message: str) -> StepRejected:
    return StepRejected(SagaFailure(step, "REJECTED", "", message))
