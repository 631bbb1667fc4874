"""Keeps the reports of a server's running long steps, and answers the coordinator's questions about them."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import grpc

from amends._shared import headers
from amends._shared.long_steps import checkpoint_in
from amends.internal.v1alpha1.long_step_service_pb2 import WatchAttemptRequest, WatchAttemptResponse
from amends.participant import _wire as wire
from amends.participant._reports import Reports
from amends.participant.context import key_id

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Hashable

    from amends.participant._dispatch.call import Call
    from amends.participant._dispatch.concurrency import KeyMemory
    from amends.participant._open_barriers import Verdict
    from amends.participant.context import StepContext


class LongSteps:
    """The running attempts of methods that have a heartbeat. Thread-safe, because each holds its key in `keys`."""

    def __init__(self, keys: KeyMemory, now: Callable[[], float]) -> None:
        self._keys = keys
        self._now = now
        self._running: dict[Hashable, tuple[StepContext, Reports]] = {}

    async def run(self, run: Callable[[Call, StepContext], Awaitable[Verdict]], call: Call, step: Any) -> Verdict:
        """Run an attempt that holds its key. Its reply says how far it has come."""
        checkpoint = checkpoint_in(step.header(headers.CHECKPOINT))
        reports = Reports(step.step, self._now, call.method.heartbeat_s, checkpoint)
        reports.task = None if call.method.sync else asyncio.current_task()
        step.state.reports = reports

        self._running[step.ledger_key] = step, reports
        try:
            verdict = await run(call, step)
        finally:
            self._running.pop(step.ledger_key, None)

        if reports.has_loose_tasks:
            return verdict  # Without a last report, the coordinator waits a heartbeat for them, and proves no stop.
        report = headers.PROGRESS, reports.latest().SerializeToString()
        if not isinstance(verdict, wire.Refusal):
            # The saga's `rejected_if` may turn a response into a rejection, which a checkpoint contradicts.
            context: Any = call.executor.context  # Any: the stubs of the two kinds of context disagree about trailers
            context.set_trailing_metadata((*(context.trailing_metadata() or ()), report))
            return verdict

        trailers = (*verdict.trailers, report)
        # Without the report, a retry only repeats a piece of work. The error's reason matters more.
        return replace(verdict, trailers=trailers) if wire.fits(verdict.text, trailers) else verdict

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

        # A deployment may have removed the step's heartbeat. The sagas that began earlier must not find it silent.
        has_no_heartbeat = step is None and self._keys.is_running(key)
        context.set_code(grpc.StatusCode.UNIMPLEMENTED if has_no_heartbeat else grpc.StatusCode.NOT_FOUND)
        context.set_details("no such attempt of a step with a heartbeat is running")
        return WatchAttemptResponse()


def _method_handler(watch: Callable[[Any, Any], Any]) -> grpc.RpcMethodHandler[Any, Any]:
    return grpc.unary_unary_rpc_method_handler(
        watch,
        request_deserializer=WatchAttemptRequest.FromString,
        response_serializer=WatchAttemptResponse.SerializeToString,
    )
