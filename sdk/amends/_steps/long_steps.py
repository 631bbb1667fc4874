"""Keeps the reports of a server's running long steps, and answers the coordinator's `WatchAttempt` requests."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import grpc

from amends._protocol import headers
from amends._protocol.long_steps import NO_SUCH_ATTEMPT, checkpoint_in
from amends._steps import wire
from amends._steps.call import Call
from amends._steps.concurrency import KeyMemory
from amends._steps.context import StepContext, key_id
from amends._steps.open_barriers import Verdict
from amends._steps.reports import Reports
from amends._warnings.emitting import emit
from amends._warnings.entries.steps import RESTLESS_CHECKPOINT
from amends.internal.v1alpha1.long_step_service_pb2 import HandlerEnding, WatchAttemptRequest, WatchAttemptResponse

RESTLESS_ATTEMPTS = 20
"""From this attempt on, a step that fails after a new checkpoint gets a notice."""
RETURNED_LIMIT = 1_000
"""A worker keeps the last reports of this many handlers that have returned, in case their replies are lost."""
SHUTDOWN_WAIT_S = 2.0
"""A worker that shuts down waits at most this long for the tasks of a handler that has stopped."""


class LongSteps:
    """The running attempts of methods that have a heartbeat. Thread-safe, because each holds its key in `keys`.

    Attributes:
        shutdown: The server sets it as soon as it is asked to stop.
    """

    def __init__(self, keys: KeyMemory, now: Callable[[], float]) -> None:
        self.shutdown = asyncio.Event()
        self._keys = keys
        self._now = now
        self._running: dict[Hashable, tuple[StepContext, Reports]] = {}
        self._returned: deque[tuple[Hashable, wire.Pair]] = deque(maxlen=RETURNED_LIMIT)

    async def run(self, run: Callable[[Call, StepContext], Awaitable[Verdict]], call: Call, step: Any) -> Verdict:
        """Run an attempt that holds its key. Its reply says how far it has come."""
        checkpoint = checkpoint_in(step.header(headers.CHECKPOINT))
        reports = Reports(step.step, self._now, call.method.heartbeat_s, checkpoint)
        reports.shutdown = self.shutdown
        step.state.reports = reports

        self._running[step.ledger_key] = step, reports
        try:
            verdict = await run(call, step)
            if reports.has_given_up and not reports.has_loose_tasks:
                verdict = await self._confirm(verdict, call, reports)
        finally:
            self._running.pop(step.ledger_key, None)

        if reports.has_loose_tasks:
            return verdict  # Without a last report, the coordinator waits a heartbeat for them, and proves no stop.
        if isinstance(verdict, wire.Refusal):
            return _with_last_report(verdict, step, reports, has_advanced=reports.checkpoint != checkpoint)

        # The saga's `rejected_if` may turn a response into a rejection, which a checkpoint contradicts.
        report = _trailer_of(reports)
        _add_trailer(call, report)
        self._returned.append((step.ledger_key, report))
        return verdict

    async def _confirm(self, verdict: Verdict, call: Call, reports: Reports) -> Verdict:
        """Wait for the work that a stop or a refusal has left running. If some goes on, the reply proves no end."""
        reports.is_waiting = True
        wait_s = reports.heartbeat_s
        if self.shutdown.is_set():
            wait_s = min(wait_s, SHUTDOWN_WAIT_S)
        elif reports.may_have_left_threads:
            await call.executor.sleep(wait_s)  # A thread ends its piece of work within a heartbeat.
            wait_s = 0

        if not reports.running_tasks():
            return verdict
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while tasks := reports.running_tasks():  # A task may start another.
                    await asyncio.wait(tasks)
            return verdict

        reports.ending = HandlerEnding.HANDLER_ENDING_SHUT_DOWN  # This proves nothing, and costs no retry budget.
        if verdict == wire.stopped():
            return wire.status(grpc.StatusCode.CANCELLED, "the step has stopped, but a task that it started goes on")
        return verdict

    async def look_up(self, run: Callable[[Call, StepContext], Awaitable[Verdict]], call: Call, step: Any) -> Verdict:
        """Run a lookup. If its action's handler has returned in this process, the reply repeats that last report.

        The coordinator then knows that the lookup has found the whole work, and not only a part of it.
        """
        report = dict(self._returned.copy()).get(step.ledger_key_of_action)
        verdict = await run(call, step)
        if report is not None and not isinstance(verdict, wire.Refusal):
            _add_trailer(call, report)
        return verdict

    def stop_all(self) -> None:
        """Let each handler stop at its next report, because the server is shutting down."""
        for _, reports in self._running.copy().values():
            reports.must_stop = True

    def release_hung(self, waiting: StepContext) -> None:
        """Take the key from a silent handler that a retry or a compensation would wait for.

        A thread cannot be cancelled. Another process would not wait for it either, and this may be the only one.
        """
        for key in (waiting.ledger_key, waiting.ledger_key_of_action):
            step, reports = self._running.get(key, (None, None))
            if step and reports and reports.silent_s > reports.heartbeat_s and self._running.pop(key, None):
                reports.must_stop = True
                self._keys.release(step)
                wire.log.warning(
                    "attempt %d of step %r in saga %r has made no report for %.1f s, so the next call does not wait "
                    "for it. It stops at its next report, and keeps its thread until then",
                    step.attempt,
                    step.step,
                    step.saga_id,
                    reports.silent_s,
                )

    def handler(self) -> grpc.RpcMethodHandler[Any, Any]:
        """Return the handler of `WatchAttempt` for an asyncio server."""

        async def watch(request: WatchAttemptRequest, context: Any) -> WatchAttemptResponse:
            return self._watch(request, context)

        return _method_handler(watch)

    def sync_handler(self) -> grpc.RpcMethodHandler[Any, Any]:
        """Return the handler of `WatchAttempt` for a sync server."""
        return _method_handler(self._watch)

    def _watch(self, request: WatchAttemptRequest, context: grpc.ServicerContext) -> WatchAttemptResponse:
        key = key_id((request.ledger, request.key))
        step, reports = self._running.get(key, (None, None))
        if step and reports and step.attempt == request.attempt:
            reports.watch(request)
            return reports.latest()

        # A deployment may have removed the step's heartbeat. The sagas that began earlier must not find it silent, even
        # while their retry waits for the key. But a retry that has ended in that wait must not keep a slot.
        attempt = None if step else self._keys.running_attempt(key)
        has_no_heartbeat = attempt == request.attempt or (attempt is not None and not request.stop)
        context.set_code(grpc.StatusCode.UNIMPLEMENTED if has_no_heartbeat else grpc.StatusCode.NOT_FOUND)
        context.set_details(NO_SUCH_ATTEMPT)
        return WatchAttemptResponse()


def _with_last_report(refusal: wire.Refusal, step: StepContext, reports: Reports, *, has_advanced: bool) -> Verdict:
    if reports.ending == HandlerEnding.HANDLER_ENDING_RETURNED:
        # The handler has set a status on its context, or its response or its commit has failed.
        reports.ending = HandlerEnding.HANDLER_ENDING_UNSPECIFIED
    has_failed = reports.ending == HandlerEnding.HANDLER_ENDING_UNSPECIFIED and not reports.has_raised
    if has_failed and has_advanced and step.attempt >= RESTLESS_ATTEMPTS:
        emit(RESTLESS_CHECKPOINT(step.step, attempt=step.attempt))

    trailers = (*refusal.trailers, _trailer_of(reports))
    # Without the report, a retry only repeats a piece of work. The error's reason matters more.
    return replace(refusal, trailers=trailers) if wire.fits(refusal.text, trailers) else refusal


def _trailer_of(reports: Reports) -> wire.Pair:
    return headers.PROGRESS, reports.latest().SerializeToString()


def _add_trailer(call: Call, trailer: wire.Pair) -> None:
    context: Any = call.executor.context  # Any: the stubs of the two kinds of context disagree about trailers
    context.set_trailing_metadata((*(context.trailing_metadata() or ()), trailer))


def _method_handler(watch: Callable[[Any, Any], Any]) -> grpc.RpcMethodHandler[Any, Any]:
    return grpc.unary_unary_rpc_method_handler(
        watch,
        request_deserializer=WatchAttemptRequest.FromString,
        response_serializer=WatchAttemptResponse.SerializeToString,
    )
