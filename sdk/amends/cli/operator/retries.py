"""Retries the sagas that match filters, for the CLI and the console.

Nobody knows whether the participant has recovered, or how much load it takes. So a run begins with one saga, and waits
for the outcome of its calls. Each success lets one more saga be retried at the same time, as in TCP's slow start. A few
failures in a row end the run, and the remaining sagas stay as they are.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Iterator
from copy import deepcopy

import grpc

from amends._text.formats import escape, some_of
from amends.cli.operator.bulk import RateLimitedRun
from amends.cli.operator.connection import Connection
from amends.cli.operator.errors import CommandError
from amends.cli.operator.labels import awaits_retry, is_failing, is_launch
from amends.errors import CoordinatorError
from amends.v1.operator_service_pb2 import RetrySagaRequest, RetrySagaResponse
from amends.v1.saga_pb2 import Intent, Saga
from amends.v1.saga_service_pb2 import GetSagaRequest, ListSagasRequest

RETRY_RATE_PER_S = 10.0
MAX_FAILURES = 3
"""So many sagas in a row may fail again. One would be too few, because a saga may fail for a reason of its own."""
OUTCOME_WAIT_S = 30.0
POLL_S = 0.2
LONGEST_POLL_S = 3.0
STILL_FAILING = "STILL_FAILING"
SHOWN_STEPS = 50


def plan_lines(plan: RetrySagaResponse) -> list[str]:
    """Say what a retry does with the saga's steps."""
    lists = {"undo": plan.undone_steps, "run again": plan.repeated_steps, "resend": plan.resent_steps}
    return [f"{verb}: {escape(some_of(steps, SHOWN_STEPS))}" for verb, steps in lists.items() if steps]


class BulkRetry(RateLimitedRun):
    """Call `select`, then `apply`. A saga with nothing to retry is skipped, and one that fails again is refused.

    Attributes:
        plans: How many sagas have had each plan.
    """

    def __init__(self, api: Connection, command: RetrySagaRequest, *, rate_per_s: float) -> None:
        super().__init__(api, rate_per_s=rate_per_s)
        self.plans = Counter[str]()
        self._command = command
        self._method = ""
        self._slots = asyncio.Semaphore(1)
        self._failure_count = 0

    async def select(self, filters: ListSagasRequest) -> None:
        """List the sagas that match, newest first. Those that failed before the outage may fail again, and go last."""
        request = deepcopy(filters)
        if not (request.states or request.failing_method):
            request.states[:] = [Saga.STATE_RUNNING, Saga.STATE_COMPENSATING]
        self._method = request.failing_method.removeprefix("/")
        self._saga_ids = [saga.saga_id async for saga in self._api.newest_sagas(request, sys.maxsize)]
        self.progress.total = len(self._saga_ids)

    async def _apply_to(self, saga_id: str) -> None:
        async with self._slots:
            if self._failure_count >= MAX_FAILURES:
                raise CommandError(
                    f"{MAX_FAILURES} sagas in a row failed again, so the others keep their schedule."
                    " Another run begins with the same sagas, unless a narrower filter leaves them out."
                )

            before = await self._read(saga_id)
            steps = {call.step for call in before.intents if self._method in ("", call.method)}
            calls = {call.idempotency_key: call for call in before.intents if call.step in steps and awaits_retry(call)}
            command = self._command
            if not (calls or before.stopped or command.from_steps or command.restart_timeout):
                self.progress.skipped += 1
                return

            await self._wait_for_turn()
            request = RetrySagaRequest(saga_id=saga_id, failed_calls_only=True)
            request.MergeFrom(command)
            plan = await self._call_for_saga(self._api.operator.RetrySaga, request)
            if isinstance(plan, CoordinatorError):  # A refusal says nothing about the participants.
                self.progress.refused[saga_id] = plan
            elif plan.already_applied:
                self.progress.skipped += 1
            elif error := await self._outcome(before, calls, plan):
                self.progress.refused[saga_id] = error
                self._failure_count += 1
            else:
                self.progress.applied += 1
                self.plans["; ".join(plan_lines(plan))] += 1
                self._failure_count = 0
                self._slots.release()

    async def _read(self, saga_id: str) -> Saga:
        """Return a saga without calls if it is unreadable."""
        response = await self._call_for_saga(self._api.sagas.GetSaga, GetSagaRequest(saga_id=saga_id))
        return Saga() if isinstance(response, CoordinatorError) else response.saga

    async def _outcome(
        self, before: Saga, failed: dict[str, Intent], plan: RetrySagaResponse
    ) -> CoordinatorError | None:
        """Return None once neither these calls nor the plan's steps are failing. A rejection is an answer too."""
        steps = {*plan.repeated_steps, *plan.resent_steps}
        # A saga needs more time just when its calls still fail, so those must not end the run.
        if self._command.validate_only or (self._command.restart_timeout and not steps):
            return None

        attempt_counts = {call.idempotency_key: call.attempt_count for call in before.intents}
        for delay_s in _poll_delays_s():
            await asyncio.sleep(delay_s)
            saga = await self._read(before.saga_id)
            if saga.stopped and not saga.rewinding_steps:
                return _still_failing(saga.dead_letters[-1].last_error)

            calls = [
                call
                for call in saga.intents
                if call.idempotency_key in failed or call.step in steps or (steps and is_launch(call))
            ]
            for call in calls:
                is_repeated = call.attempt_count > attempt_counts.get(call.idempotency_key, 0)
                if is_repeated and (awaits_retry(call) or call.state == Intent.STATE_PARKED):
                    return _still_failing(call.last_error or call.attempts[-1].status_code)

            # A launch succeeds as soon as a worker takes it. The function may replay for a second, and then fail again.
            is_running = any(is_launch(call) and call.state == Intent.STATE_WAITING for call in calls)
            is_replaying = is_running and not saga.suspended and len(saga.intents) == len(before.intents)
            is_open = _is_repeating(before, saga, steps) if steps else is_replaying
            if not is_open and not any(map(is_failing, calls)):
                return None
        return _still_failing(f"no outcome within {OUTCOME_WAIT_S:g} s")


def _poll_delays_s() -> Iterator[float]:
    """Double the wait at each poll. Many polls of a busy node would take its CPU from the sagas that they await."""
    waited_s = 0.0
    while waited_s < OUTCOME_WAIT_S:
        delay_s = min(waited_s + POLL_S, LONGEST_POLL_S)
        yield delay_s
        waited_s += delay_s


def _is_repeating(before: Saga, saga: Saga, steps: set[str]) -> bool:
    """Whether the saga is still busy with these steps."""
    states = {call.step: call.state for call in saga.intents if not is_launch(call)}
    if saga.rewinding_steps or any(states.get(step) == Intent.STATE_PENDING for step in steps):
        return True

    # A function first replays to reach a step. After a rejection, it stops only once it has let the error through.
    is_undecided = any(states.get(step, Intent.STATE_REJECTED) == Intent.STATE_REJECTED for step in steps)
    has_gone_on = Intent.STATE_WAITING in states.values() or states.keys() - {call.step for call in before.intents}
    return saga.state == Saga.STATE_RUNNING and is_undecided and not has_gone_on


def _still_failing(message: str) -> CoordinatorError:
    return CoordinatorError(message, reason=STILL_FAILING, status_code=grpc.StatusCode.UNAVAILABLE)
