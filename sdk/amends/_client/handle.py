"""A handle to one saga: waits for its end and tells it with the saga's own types.

Waits for the end of a saga, over restarts of the coordinator, for as long as the caller wants to.

Watches a saga's changes, over restarts of the coordinator: nothing is missed, and nothing is told twice."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from google.protobuf import duration_pb2
from google.protobuf.message import DecodeError, Message
from google.protobuf.wrappers_pb2 import BytesValue

from amends._client.results import Committed, Compensated, CompensationFailed, OpenDeadLetter, SagaFailure
from amends._client.transport import Pauses
from amends._definition.descriptors import descriptor_of
from amends._definition.options import check_duration
from amends.errors import (
    CoordinatorUnavailableError,
    OutputPurgedError,
    SagaCompensated,
    SagaCompensationFailed,
    UnreadableAnswerError,
    WaitTimeoutError,
)
from amends.v1 import saga_pb2, saga_service_pb2

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable
    from datetime import timedelta

    from google.protobuf.any_pb2 import Any as AnyMessage

    from amends._client.transport import CoordinatorCalls
    from amends._definition.saga import Saga

Out = TypeVar("Out", bound=Message | None)


class SagaHandle(Generic[Out]):
    """One saga that was started. Made by `SagaClient.start` and `SagaClient.handle`; usable while the client is open.

    Attributes:
        saga_id: its id, with which it can be found again from anywhere.
    """

    # `Any`: whatever the saga's input is, a handle has no more use for it.
    def __init__(self, connection: Callable[[], CoordinatorCalls], saga: Saga[Any, Out], saga_id: str) -> None:
        self.saga_id = saga_id
        self._connection, self._saga = connection, saga

    def __repr__(self) -> str:
        return f"<handle of saga {self.saga_id!r} ({self._saga.name})>"

    async def wait(self, timeout: timedelta | None = None) -> Committed[Out] | Compensated | CompensationFailed:
        """Waits until the saga has ended, or can't go on without a person, over restarts of the coordinator.

        Arguments:
            timeout: how long to wait; None: for as long as it takes, also while no coordinator answers.

        Returns:
            `Committed` with the output, `Compensated` or `CompensationFailed` with the cause; made for `match`.
            `CompensationFailed` isn't the last word: once the dead letters are settled, `wait` answers another one.

        Raises:
            WaitTimeoutError: the timeout is over; the saga goes on, wait again.
            SagaNotFoundError: no saga has this id.
            OutputPurgedError: the saga committed so long ago that its output isn't kept any more.
            UnreadableAnswerError: the output isn't of this saga's type.
        """
        check_duration("timeout", timeout)
        return self.end(await wait_for_end(self._connection(), self.saga_id, timeout))

    async def result(self, timeout: timedelta | None = None) -> Out:
        """Waits like `wait` and answers the output.

        Arguments:
            timeout: as of `wait`.

        Raises:
            SagaCompensated: the saga was rolled back; everything it did is undone.
            SagaCompensationFailed: it rolls back and waits for a person.
            WaitTimeoutError, SagaNotFoundError, OutputPurgedError, UnreadableAnswerError: as of `wait`.
        """
        end = await self.wait(timeout)
        match end:
            case Committed():
                return end.output
            case Compensated():
                raise SagaCompensated(end)
            case CompensationFailed():
                raise SagaCompensationFailed(end)

    async def get(self) -> saga_pb2.Saga:
        """The saga as it stands, with every row of its ledger; see `SagaClient.get`."""
        request = saga_service_pb2.GetSagaRequest(saga_id=self.saga_id)
        doing = f"looking at saga {self.saga_id!r}"
        return (await self._connection().call(lambda stub: stub.GetSaga, request, doing=doing)).saga

    def watch(self) -> AsyncGenerator[saga_pb2.Saga]:
        """The saga as it is, then each time it changes; see `SagaClient.watch`."""
        return watch_saga(self._connection(), self.saga_id)

    async def abort(self, reason: str = "") -> saga_pb2.Saga:
        """Asks the saga to roll back; see `SagaClient.abort`."""
        return await abort_saga(self._connection(), self.saga_id, reason)

    def end(self, saga: saga_pb2.Saga) -> Committed[Out] | Compensated | CompensationFailed:
        """An end as the coordinator tells it, with this saga's types; raises `UnreadableAnswerError` like `wait`."""
        if saga.state == saga_pb2.Saga.STATE_COMMITTED:
            return Committed(saga.saga_id, self._output(saga), purged=saga.purged)
        failure = SagaFailure(
            step=saga.failure.step,
            reason=saga.failure.reason,
            status_code=saga.failure.status_code,
            message=saga.failure.message,
        )
        if saga.state == saga_pb2.Saga.STATE_COMPENSATED:
            return Compensated(saga.saga_id, failure.reason, failure, unproven=saga.unproven, purged=saga.purged)
        return CompensationFailed(saga.saga_id, failure.reason, failure, _open_dead_letters(saga))

    def _output(self, saga: saga_pb2.Saga) -> Out:
        wanted = self._saga.output_type
        if wanted is None:
            return cast("Out", None)  # the saga's second type is None then
        output = wanted()
        try:
            if saga.output.Unpack(output) or _parse_bytes(saga.output, output):
                return cast("Out", output)  # the class is the saga's second type
        except DecodeError as error:
            raise UnreadableAnswerError(f"{self._output_of(saga)} its bytes don't parse: {error}") from error
        if saga.purged:
            raise OutputPurgedError(Committed(saga.saga_id, None, purged=True))
        found = saga.output.TypeName() or "missing"
        raise UnreadableAnswerError(f"{self._output_of(saga)} is {found}: is {saga.saga_id!r} one of these sagas?")

    def _output_of(self, saga: saga_pb2.Saga) -> str:
        wanted = self._saga.output_type
        name = descriptor_of(wanted).full_name if wanted is not None else "nothing"
        return f"the output of saga {saga.saga_id!r} ({saga.definition_name}) should be a {name}, but"


def _parse_bytes(payload: AnyMessage, output: Message) -> bool:
    """Read an output that `GetSaga` or `WatchSaga` shows as bytes, as JSON has no words for it; whether this is one."""
    raw = BytesValue()
    if not (payload.type_url.endswith(f"/{output.DESCRIPTOR.full_name}/{payload.TypeName()}") and payload.Unpack(raw)):
        return False
    output.ParseFromString(raw.value)
    return True


async def abort_saga(calls: CoordinatorCalls, saga_id: str, reason: str) -> saga_pb2.Saga:
    """The saga after it was asked to roll back; raises what `SagaClient.abort` says."""
    request = saga_service_pb2.AbortSagaRequest(saga_id=saga_id, reason=reason)
    return (await calls.call(lambda stub: stub.AbortSaga, request, doing=f"aborting saga {saga_id!r}")).saga


def _open_dead_letters(saga: saga_pb2.Saga) -> tuple[OpenDeadLetter, ...]:
    return tuple(
        OpenDeadLetter(
            dead_letter_id=letter.dead_letter_id,
            step=letter.step,
            direction=_direction(letter.direction),
            reason=_reason(letter.reason),
            last_error=letter.last_error,
        )
        for letter in saga.dead_letters
        if not letter.HasField("close_time")
    )


def _direction(value: saga_pb2.Direction.ValueType) -> str:
    if value == saga_pb2.DIRECTION_UNSPECIFIED:
        return ""
    return (
        saga_pb2.Direction.Name(value).removeprefix("DIRECTION_")
        if value in saga_pb2.Direction.values()
        else str(value)
    )


def _reason(value: saga_pb2.DeadLetter.Reason.ValueType) -> str:
    # A newer coordinator may know reasons that we don't.
    known = saga_pb2.DeadLetter.Reason
    return known.Name(value).removeprefix("REASON_") if value in known.values() else str(value)


if TYPE_CHECKING:
    from amends._client.transport import CoordinatorCalls

LONGEST_WAIT = timedelta(seconds=60)
LONGEST_WAIT_S = LONGEST_WAIT.total_seconds()
"""The longest that the coordinator holds one question about the end of a saga."""
WAIT_MARGIN_S = 5.0
"""What the deadline of that question leaves for the way."""
SHORTEST_WAIT = timedelta(milliseconds=100)
SHORTEST_WAIT_S = SHORTEST_WAIT.total_seconds()
"""An answer "not yet" that comes sooner than this is followed by a pause, so that nobody is asked in a tight loop."""
ENDS = frozenset(
    {saga_pb2.Saga.STATE_COMMITTED, saga_pb2.Saga.STATE_COMPENSATED, saga_pb2.Saga.STATE_COMPENSATION_FAILED}
)
"""The states in which there is something to tell; the last one waits for a person."""


async def wait_for_end(calls: CoordinatorCalls, saga_id: str, timeout: timedelta | None) -> saga_pb2.Saga:
    """The saga once it has ended or can't go on without a person.

    Raises:
        WaitTimeoutError: it hadn't when the timeout was over; it says so if no coordinator answered meanwhile.
        SagaNotFoundError: no saga has this id.
    """
    with calls.notices.about(saga_id):
        return await _wait(calls, saga_id, timeout)


async def _wait(calls: CoordinatorCalls, saga_id: str, timeout: timedelta | None) -> saga_pb2.Saga:
    give_up_at = None if timeout is None else asyncio.get_running_loop().time() + timeout.total_seconds()
    pauses = Pauses()
    trouble: CoordinatorUnavailableError | None = None
    while True:
        left_s = LONGEST_WAIT_S if give_up_at is None else give_up_at - asyncio.get_running_loop().time()
        if left_s <= 0:
            raise WaitTimeoutError(_not_ended(saga_id, timeout, trouble)) from trouble
        asked_at = asyncio.get_running_loop().time()
        try:
            saga = await _ask(calls, saga_id, min(left_s, LONGEST_WAIT_S))
        except CoordinatorUnavailableError as error:
            # A coordinator that restarts: the saga goes on when it is back, and so do we.
            trouble, pause_s = error, pauses.next_s(error.retry_delay)
            calls.notices.unheard(error)
        else:
            if saga.state in ENDS:
                return saga
            trouble, pauses, pause_s = None, Pauses(), SHORTEST_WAIT_S - (asyncio.get_running_loop().time() - asked_at)
        await asyncio.sleep(max(0.0, min(pause_s, left_s)))


async def _ask(calls: CoordinatorCalls, saga_id: str, wait_s: float) -> saga_pb2.Saga:
    wait_timeout = duration_pb2.Duration()
    wait_timeout.FromTimedelta(timedelta(seconds=wait_s))
    answer = await calls.attempt(
        lambda stub: stub.WaitSaga,
        saga_service_pb2.WaitSagaRequest(saga_id=saga_id, wait_timeout=wait_timeout),
        doing=f"waiting for saga {saga_id!r}",
        timeout_s=wait_s + WAIT_MARGIN_S,
    )
    return answer.saga


def _not_ended(saga_id: str, timeout: timedelta | None, trouble: CoordinatorUnavailableError | None) -> str:
    if trouble is not None:
        return (
            f"nothing was heard of saga {saga_id!r} within {timeout}; wait again when a coordinator answers: {trouble}"
        )
    return (
        f"saga {saga_id!r} hadn't ended after {timeout}; it goes on, wait again with client.handle(saga, {saga_id!r})"
    )


if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from amends._client.transport import CoordinatorCalls
    from amends.v1 import saga_pb2


async def watch_saga(calls: CoordinatorCalls, saga_id: str) -> AsyncGenerator[saga_pb2.Saga]:
    """The saga as it is, then after each change, until nothing is left to do.

    A stream that breaks is opened again with the count of the last message. For how long that is tried begins anew
    with every stream that told something, or that stood for longer than an answered call may take.

    Raises:
        CoordinatorUnavailableError: no coordinator answered for as long as calls are repeated.
        CoordinatorError: it refused, with its reason.
    """
    request = saga_service_pb2.WatchSagaRequest(saga_id=saga_id)
    pauses, failing_since = Pauses(), None
    while True:
        opened_at, told = asyncio.get_running_loop().time(), False
        try:
            async with aclosing(
                calls.stream(lambda stub: stub.WatchSaga, request, doing=f"watching saga {saga_id!r}")
            ) as messages:
                async for message in messages:
                    request.known_write_count, told = message.saga.write_count, True
                    yield message.saga
            return
        except CoordinatorUnavailableError as error:
            failed_at = asyncio.get_running_loop().time()
            if failing_since is None or told or failed_at - opened_at > calls.bounds.call_timeout_s:
                pauses, failing_since = Pauses(), failed_at
            pause_s = pauses.next_s(error.retry_delay)
            if failed_at + pause_s > failing_since + calls.bounds.unavailable_timeout_s:
                raise
            calls.notices.unheard(error)
        await asyncio.sleep(pause_s)
