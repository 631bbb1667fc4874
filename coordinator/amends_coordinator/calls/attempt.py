"""Sends one attempt over a channel, and reads whatever it ends with as an answer. It never raises but for being
cancelled: what it can't know is an outcome, too.

One unary call over a channel, bytes in and bytes out, made by the task that waits for its answer.

`grpc.aio` makes a task for every call, and whoever awaits the call waits for that task: two more turns of the loop and
a fifth of what a call costs its client. Beneath it is a coroutine that any task can await by itself. That is no public
interface, so it is used with the releases only that it was tried with; with any other one a call is made as everybody
makes it. Both ways mean the same, and the tests go both.

The metadata that goes with every attempt: what a participant needs to do its work once, and to undo it.

Turns what gRPC hands back into an `Answer`. Nothing that a participant sends can make it raise."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import TYPE_CHECKING, Any, TypeAlias

import grpc.aio
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]  # it ships no stubs

from amends_coordinator.core.model.answer import ABORT_TRAILER, SEALED_TRAILER, Answer, classify
from amends_coordinator.core.model.states import Outcome
from amends_coordinator.core.text import clean_text
from amends_coordinator.core.values import maker
from amends_coordinator.definitions.bindings.keys import key_uuid

if TYPE_CHECKING:
    from amends_coordinator.calls.attempt import Caller
    from amends_coordinator.ports.participants import CallRequest

NOT_ENOUGH_TIME_US = 500
"""A call with less time than this left is not sent: some handlers would begin although nobody waits any more. Half of
the shortest timeout that a definition may have, or such a call would never be sent."""
NEARLY = 0.9
"""Of its timeout a call has waited this share when its deadline ends it; gRPC has a clock of its own."""


async def send(
    caller: Caller,
    request: CallRequest,
    *,
    timeout_s: float,
    ledger_name: str,
    limit_bytes: int,
    secret: tuple[tuple[str, str], ...] = (),
) -> Answer:
    """Make one attempt.

    Args:
        caller: what calls the request's method.
        request: the attempt.
        timeout_s: its deadline, in seconds from now.
        ledger_name: the ledger's name; keys are scoped by it.
        limit_bytes: the largest response.
        secret: headers that only this participant gets; no error repeats them.
    """
    metadata = call_metadata(request, ledger_name=ledger_name, action_target=_action_target(request))
    if secret:
        metadata.extend(secret)
    began_s = asyncio.get_running_loop().time()
    try:
        response, trailers = await caller(request.request, timeout_s, metadata)
    except grpc.aio.AioRpcError as error:
        waited_s = asyncio.get_running_loop().time() - began_s
        if _is_our_deadline(error) and waited_s > timeout_s * NEARLY:
            return no_answer(timeout_s)
        return error_answer(error, sent=secret)
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise
        return Answer(outcome=Outcome.UNKNOWN, status_code="CANCELLED", message="the channel was closed")
    except Exception as error:  # noqa: BLE001 - the port never raises; nothing is known about such a call.
        # What went with the call may be a secret, and gRPC's errors repeat it.
        what = type(error).__name__ if secret else repr(error)
        return Answer(outcome=Outcome.UNKNOWN, message=clean_text(f"the call failed locally: {what}"))
    return ok_answer(response, trailers, parses=request.parses, limit_bytes=limit_bytes)


def _is_our_deadline(error: grpc.aio.AioRpcError) -> bool:
    """Whether these are gRPC's own words at a deadline. A participant may pass on those of a call of its own."""
    return error.code() is grpc.StatusCode.DEADLINE_EXCEEDED and "Deadline Exceeded" in (error.details() or "")


def _action_target(request: CallRequest) -> str | None:
    """Whether the participant of a compensation is the one that has the action; None on other calls. What isn't known
    counts as another: that one finds its own work, and takes nothing for undone.
    """
    if request.action_participant is None:
        return None
    return "same" if request.participant == request.action_participant else "other"


if TYPE_CHECKING:
    Method: TypeAlias = grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]

Ended: TypeAlias = tuple[bytes | None, Iterable[tuple[str, str | bytes]]]
"""The response (None, whatever the stubs say, if a broken server said OK and sent no message) and the trailers."""

Caller: TypeAlias = Callable[[bytes, float, Sequence[tuple[str, str]]], Awaitable[Ended]]
"""Makes a call with a request, a timeout in seconds and metadata. Raises `AioRpcError`, and `CancelledError` where its
task is cancelled or the channel is closed."""

TRIED = ("1.71.", "1.74.", "1.75.", "1.76.", "1.78.", "1.80.", "1.82.", "1.85.")
"""How the releases of gRPC begin whose inner calls are used: tests/unit/calls was run with each of them."""

CANCELLED = "Locally cancelled by application!"  # gRPC's own words for it
CODES = {code.value[0]: code for code in grpc.StatusCode}


class Calls:
    """Calls over one channel."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel
        # Any: neither has a type. A release with another inside is taken for one that wasn't tried.
        self._inner: Any = getattr(channel, "_channel", None) if grpc.__version__.startswith(TRIED) else None
        self._under_way: set[Any] = set()

    def caller(self, method: str) -> Caller:
        """What calls "/package.Service/Method"."""
        if self._inner is None:
            return outer(self._channel.unary_unary(method))
        begin, name = self._inner.call, method.encode()

        async def call_by_itself(request: bytes, timeout_s: float, metadata: Sequence[tuple[str, str]]) -> Ended:
            call = begin(name, time.time() + timeout_s, None, None)
            self._under_way.add(call)
            try:
                response: bytes | None = await call.unary_unary(request, tuple(metadata), None)
                status = await call.status()
            finally:
                self._under_way.discard(call)
                if not call.done():
                    call.cancel(CANCELLED)
            if not call.is_ok():
                raise _error(call, status)
            trailers: tuple[tuple[str, str | bytes], ...] = status.trailing_metadata()
            return response, trailers

        return call_by_itself

    def cancel(self) -> None:
        """Cancel all calls that are under way."""
        for call in tuple(self._under_way):
            call.cancel(CANCELLED)


def outer(method: Method) -> Caller:
    """What calls a method as everybody calls it."""

    async def call_by_task(request: bytes, timeout_s: float, metadata: Sequence[tuple[str, str]]) -> Ended:
        call = method(request, timeout=timeout_s, metadata=Pairs(metadata))
        try:
            response: bytes | None = await call
        except KeyError as error:  # gRPC looks the code up in a table of its own
            raise _odd_code(error.args[0]) from error
        return response, await call.trailing_metadata()

    return call_by_task


def _error(call: Any, status: Any) -> BaseException:  # Any: gRPC's inner call and its status have no type
    if call.is_locally_cancelled():
        return asyncio.CancelledError()
    code = CODES.get(status.code())
    if code is None:
        return _odd_code(status.code())
    trailers = grpc.aio.Metadata(*status.trailing_metadata() or ())
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailers, details=status.details(), debug_error_string="")


def _odd_code(code: object) -> grpc.aio.AioRpcError:
    """What gRPC wants such a code to be taken for. Trailers beside it prove nothing either."""
    nothing, said = grpc.aio.Metadata(), f"the participant answered with code {code}, which gRPC does not know"
    return grpc.aio.AioRpcError(grpc.StatusCode.UNKNOWN, nothing, nothing, details=said, debug_error_string="")


if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from amends_coordinator.core.model.ids import Instant, StepName
    from amends_coordinator.core.model.states import Direction, StepKind
    from amends_coordinator.ports.participants import CallRequest


class Pairs(grpc.aio.Metadata):
    """Metadata as the pairs that it is made of, to be sent and nothing else. gRPC's own class sorts them into a
    dictionary of lists first and takes that apart again, which costs more than all the rest of building them.
    """

    def __init__(self, pairs: Sequence[tuple[str, str]]) -> None:
        self._pairs = pairs  # and no `super().__init__()`: it makes the dictionary

    def __iter__(self) -> Iterator[tuple[str, str]]:
        return iter(self._pairs)

    def __len__(self) -> int:
        return len(self._pairs)


def call_metadata(request: CallRequest, *, ledger_name: str, action_target: str | None) -> list[tuple[str, str]]:
    """The metadata of one attempt. Every value is ASCII: ids, names and keys are by their patterns.

    Args:
        request: the attempt.
        ledger_name: the ledger's name.
        action_target: on a compensation "same" if this participant was called with the action, "other" if another was.
    """
    pairs: list[tuple[str, str]] = [
        ("idempotency-key", request.key),
        ("amends-key-uuid", key_uuid(ledger_name, request.key)),
        ("amends-saga-id", request.saga_id),
        *_of_every_call(ledger_name, request.step, request.kind, request.direction),
        ("amends-attempt", str(request.attempt)),
        ("amends-step-time", rfc3339(request.step_time)),
    ]
    if request.action_key is not None:
        pairs.append(("amends-action-key", request.action_key))
        pairs.append(("amends-action-key-uuid", key_uuid(ledger_name, request.action_key)))
    if action_target is not None:
        pairs.append(("amends-action-target", action_target))
    if request.traceparent:
        pairs.append(("traceparent", request.traceparent))
    if request.tracestate:
        pairs.append(("tracestate", request.tracestate))
    return pairs


@lru_cache(maxsize=4_096)
def _of_every_call(
    ledger_name: str, step: StepName, kind: StepKind, direction: Direction
) -> tuple[tuple[str, str], ...]:
    """What all calls of a step share in every saga."""
    return (
        ("amends-ledger", ledger_name),
        ("amends-step", step),
        ("amends-kind", kind.value.lower()),
        ("amends-direction", direction.value.lower()),
    )


def rfc3339(instant: Instant) -> str:
    """An instant as RFC 3339 in UTC with microseconds: "2026-11-30T09:58:23.000000Z"."""
    seconds, microseconds = divmod(instant, 1_000_000)
    return f"{_whole_seconds(seconds)}.{microseconds:06d}Z"


@lru_cache(maxsize=64)
def _whole_seconds(seconds: int) -> str:
    """Most calls of a busy second share its text."""
    return datetime.fromtimestamp(seconds, UTC).isoformat()[:19]


if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    import grpc.aio

_answer = maker(Answer)

STATUS_DETAILS = "grpc-status-details-bin"
ABORT_REASON_LIMIT_BYTES = 512
LONGEST_RETRY_DELAY_US = 3_600_000_000


def ok_answer(
    response: bytes | None,
    trailers: Iterable[tuple[str, str | bytes]],
    *,
    parses: Callable[[bytes], bool],
    limit_bytes: int,
) -> Answer:
    """The answer that status OK gives: success, if the bytes are a response and not too large. `response` is None where
    a broken server said OK and sent no whole message.
    """
    if response is None:
        return Answer(outcome=Outcome.UNKNOWN, status_code="OK", message="the status was OK, but no response came")
    if len(response) > limit_bytes:
        return Answer(
            outcome=Outcome.UNKNOWN,
            status_code="OK",
            message=f"the response has {len(response)} bytes, the limit is {limit_bytes}",
        )
    outcome = classify("OK", {}, parses=parses(response))
    if outcome is not Outcome.SUCCEEDED:
        return Answer(
            outcome=outcome, status_code="OK", message="the response's bytes don't parse as the method's response type"
        )
    abort_reason = _abort_reason(_by_key(trailers)) if trailers else None
    return _answer(outcome=outcome, status_code="OK", response=response, abort_reason=abort_reason)


def error_answer(error: grpc.aio.AioRpcError, *, sent: Iterable[tuple[str, str]] = ()) -> Answer:
    """The answer that any other status gives. `sent` are the headers that only this participant gets."""
    trailers = _by_key(error.trailing_metadata() or ())
    code = error.code().name
    reason, retry_delay_us = _details(trailers.get(STATUS_DETAILS))
    return Answer(
        outcome=classify(code, trailers, parses=False),
        status_code=code,
        message=clean_text(without_sent(error.details() or f"{code}, without a message", sent)),
        reason=without_sent(reason, sent),
        sealed=trailers.get(SEALED_TRAILER) == "1",
        retry_delay_us=retry_delay_us,
    )


def no_answer(timeout_s: float) -> Answer:
    """The answer where none came in time. gRPC's words for it, such as "Stream removed", name no cause."""
    return Answer(
        outcome=Outcome.UNKNOWN, status_code="DEADLINE_EXCEEDED", message=f"no answer within {timeout_s:.3g} s"
    )


def without_sent(text: str, sent: Iterable[tuple[str, str]]) -> str:
    """What a static participant says, without the token and the headers that it was sent: it may repeat them, and what
    it says is stored, logged and shown.
    """
    for _, value in sent:
        if len(value) > len("Bearer "):
            text = text.replace(value.removeprefix("Bearer "), "…")
    return text


def _by_key(trailers: Iterable[tuple[str, str | bytes]]) -> dict[str, str | bytes]:
    """Of repeated keys the last. (`dict` would take gRPC's metadata for a mapping, which it only resembles.)"""
    return {key: value for key, value in trailers}  # noqa: C416 - see above


def _abort_reason(trailers: Mapping[str, str | bytes]) -> str | None:
    raw = trailers.get(ABORT_TRAILER)
    if raw is None:
        return None
    data = raw if isinstance(raw, bytes) else raw.encode()
    return clean_text(data[:ABORT_REASON_LIMIT_BYTES].decode("utf-8", "replace"))


def _details(raw: str | bytes | None) -> tuple[str, int | None]:
    """The participant's own short reason and the delay it asks for, if it sent them."""
    reason, delay_us = "", None
    if not isinstance(raw, bytes):
        return reason, delay_us
    try:
        for detail in status_pb2.Status.FromString(raw).details:
            if detail.type_url.endswith("/google.rpc.ErrorInfo"):
                reason = clean_text(error_details_pb2.ErrorInfo.FromString(detail.value).reason)
            elif detail.type_url.endswith("/google.rpc.RetryInfo"):
                delay = error_details_pb2.RetryInfo.FromString(detail.value).retry_delay
                delay_us = min(max(0, delay.seconds * 1_000_000 + delay.nanos // 1_000), LONGEST_RETRY_DELAY_US)
    except DecodeError:
        return reason, delay_us
    return reason, delay_us
