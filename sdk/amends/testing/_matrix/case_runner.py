"""Runs and checks one case of a fault matrix.

The saga runs with the case's faults. If it needs an operator, the faults are lifted and its dead letters are retried.
After it ends, delayed requests reach restarted participants and some time passes. The case passes if:

* the saga ended in a state that the fault allows, or the fault never fired;
* the operator closed every dead letter;
* the coordinator's invariants hold, and the result has not changed since;
* the user's checks pass.

The runner uses only the public API and `Environment`, so a case can run on virtual time or over a network.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, TypeVar

import grpc

from amends.errors import AmendsError, SignalNotExpectedError
from amends.participant._wire import error_reason
from amends.results import Compensated
from amends.testing._matrix.cases import COMPENSATED, COMPENSATION_FAILED, Record
from amends.testing._matrix.faults import ACTION, Delivery, SignalFault
from amends.testing._matrix.invariants import REJECTIONS, SUCCEEDED, UNKNOWN, History, ObservedCall, violations
from amends.testing._matrix.outcomes import handlers_recovered, reached_limit
from amends.testing._matrix.point_faults import PointWatcher
from amends.testing._matrix.report import Result, findings_of, letter_text, state_text
from amends.testing._matrix.world import Trait
from amends.testing._runtime.journal import JournalEvent, Noted
from amends.testing._runtime.virtual_time import VirtualLoop
from amends.v1 import operator_service_pb2, saga_pb2, saga_service_pb2
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_service_pb2_grpc import SagaServiceStub

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence

    from amends._client.client import SagaClient
    from amends._client.handle import SagaHandle
    from amends.testing._matrix.cases import FaultCase
    from amends.testing._matrix.faults import Controls, Injector, Send
    from amends.testing._matrix.world import End, MatrixSpec, World
    from amends.testing._runtime.fault import CallSite, WriteSite
    from amends_coordinator.rehearsal import Answer


INFORMATIONAL_REASONS = frozenset({saga_pb2.DeadLetter.REASON_ABORT_TOO_LATE, saga_pb2.DeadLetter.REASON_TIMED_OUT})
"""Dead letter reasons with no call to retry."""

INTERNAL_ERROR_REASONS = frozenset({saga_pb2.DeadLetter.REASON_DRIVER_FAILED, saga_pb2.DeadLetter.REASON_UNREADABLE})

ENDED = frozenset({saga_pb2.Saga.STATE_COMMITTED, saga_pb2.Saga.STATE_COMPENSATED})

OPERATOR_ROUNDS = 3
"""How many times open dead letters are retried, with faults lifted, before the case fails."""

REAL_WAITS_S = (0.5, 1.0, 2.0, 4.0, 8.0, 16.0)
"""Real seconds before each further round, while a handler says to try later. Its lease may be on the real clock."""

_waited_in_vain: set[tuple[str, str]] = set()
"""The sagas and steps that those waits did not help. Their other cases fail without waiting."""

REAL_CLOCK_HINT = "\nIf the handler waits for a lease or cache to expire, make its fake read the event loop's time()."

SHORTEST_REST_S = 15.0
"""How long every case waits after its saga ends. The coordinator sweeps three times in it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """Durations of a case, in seconds on the event loop's clock.

    Attributes:
        rest_s: How long the result must stay unchanged after the saga ends.
        too_late_s: A delay longer than the timeout of one attempt.
    """

    rest_s: float = 300.0
    too_late_s: float = 10.0


class Environment(Protocol):
    """The coordinator and participants that a case runs against."""

    @property
    def client(self) -> SagaClient:
        """A client of the coordinator."""
        ...

    @property
    def channel(self) -> grpc.aio.Channel:
        """A channel to the coordinator's public services."""
        ...

    async def settled(self, saga_id: str) -> saga_pb2.Saga:
        """Return the saga once it has ended or needs an operator."""
        ...

    def kill(self) -> None:
        """Stop the coordinator as SIGKILL would. A replacement starts automatically."""
        ...

    async def restart(self, participant: str | None = None) -> None:
        """Restart one participant, or all of them, discarding in-memory state."""
        ...

    def timeline(self) -> str:
        """Format the events so far."""
        ...

    def note(self, what: JournalEvent) -> None:
        """Add an event to the timeline. It may be called from any thread."""
        ...

    def coordinator_faults(self) -> Sequence[str]:
        """Return the coordinator's internal errors so far."""
        ...


class CaseRunner:
    """Runs one case once, and implements `faults.Controls` for its injectors.

    Attributes:
        script: The `Fault` to install in the environment.
    """

    def __init__(self, matrix: MatrixSpec, case: FaultCase, *, seed: int, timing: Timing | None = None) -> None:
        self._matrix, self._case, self._seed, self._timing = matrix, case, seed, timing or Timing()
        self.script = Script(case.troubles(), self)
        self._active_environment: Environment | None = None
        self._begin_s, self._saga_id = 0.0, matrix.saga_id
        self._delayed: list[Send] = []
        self._killed: list[asyncio.Future[None]] = []
        self._tasks: set[asyncio.Task[Any]] = set()
        self._abort_accepted: bool | None = None
        self._operator_rounds = 0
        self._end, self._state = "did not end", ""
        self._actions: dict[str, str] = {}
        self._resolved: set[str] = set()
        self._findings: list[str] = []

    @property
    def saga_id(self) -> str:
        """The saga's ID. A program may choose its own."""
        return self._saga_id

    @property
    def deadline_s(self) -> float:
        """See `faults.Controls`."""
        timeout = self._matrix.saga.timeout
        return self._begin_s + (timeout.total_seconds() if timeout is not None else 3_600.0)

    @property
    def too_late_s(self) -> float:
        """See `faults.Controls`."""
        return self._timing.too_late_s

    async def kill(self) -> NoReturn:
        """See `faults.Controls`."""
        self._kill()
        while True:  # a killed process never resumes; `run` cancels this wait at the latest
            self._killed.append(asyncio.get_running_loop().create_future())
            await self._killed[-1]

    async def abort(self) -> None:
        """See `faults.Controls`."""
        await asyncio.shield(self._spawn(self._abort()))

    def abort_soon(self) -> None:
        """See `faults.Controls`."""
        self._spawn(self._abort())

    async def restart(self, participant: str) -> None:
        """See `faults.Controls`."""
        await self._environment.restart(participant)

    def keep(self, send: Send) -> None:
        """See `faults.Controls`."""
        self._delayed.append(send)

    async def arrive(self) -> None:
        """See `faults.Controls`."""
        while self._delayed:
            await self._delayed.pop(0)()

    async def run(self, environment: Environment, world: World) -> None:
        """Run and check the case. The environment must have `script` installed."""
        self._active_environment, self._begin_s = environment, asyncio.get_running_loop().time()
        with self.script.points.watching(lambda text: environment.note(Noted(text))):
            await self._run(environment, world)

    async def _run(self, environment: Environment, world: World) -> None:
        try:
            handle = await self._start(world)
            for step in self._matrix.signals:
                self._spawn(self._deliver_signal(step))
            for injector in self.script.injectors:
                if isinstance(injector, SignalFault) and injector.at[0] not in self._matrix.signals:
                    self._spawn(self._interrupt_timer(injector))
            saga = await self._until_ended()
            for fault in environment.coordinator_faults():
                self.add_finding(f"the coordinator itself failed: {fault}")
            if saga is not None:
                await self._check_stable(saga)
                self._check_result(saga, handle.end(saga))
                await self._check_world(world, handle.end(saga))
        finally:
            for waiting in (*self._tasks, *self._killed):
                waiting.cancel()

    def add_finding(self, finding: str) -> None:
        """Record a failed check."""
        self._findings.append(finding)

    def result(self) -> Result:
        """Return the result of the case."""
        return Result(
            case=self._case,
            seed=self._seed,
            end=self._end,
            findings=tuple(self._findings),
            timeline=self._active_environment.timeline() if self._active_environment is not None else "",
            met=self.script.triggered,
        )

    def record(self) -> Record:
        """Return what happened, for the discovery of further cases."""
        return Record(
            saga=self._matrix.saga,
            calls=self.script.calls,
            actions=self._actions,
            state=self._state,
            met=self.script.triggered,
            consistent=not self._findings,
            program_visits=self.script.points.program_visits,
        )

    async def _start(self, world: World) -> SagaHandle[Any]:
        return await self._environment.client.start(
            self._matrix.saga, self._matrix.input, saga_id=self._saga_id, metadata=self._matrix.metadata
        )

    def _unchecked_steps(self) -> frozenset[str]:
        """The steps whose outcome the observed calls do not decide."""
        return frozenset(self._resolved)

    async def _until_ended(self) -> saga_pb2.Saga | None:
        """Return the saga once it has ended with no open dead letter, or None if it never does."""
        while True:
            saga = await self._environment.settled(self._saga_id)
            letters = tuple(_open(saga))
            if saga.state in ENDED and not letters:
                return saga
            if not letters:
                return self._give_up(saga, "although it has no open dead letter")
            if self._operator_rounds >= OPERATOR_ROUNDS and not await self._wait_for_expiry():
                return self._give_up(saga, f"although its dead letters were retried {self._operator_rounds} times")
            self._operator_rounds += 1
            self.script.lift()
            settled = [await self._settle(letter) for letter in letters]
            if not any(settled):
                return self._give_up(saga, "and no retry helps")

    async def _wait_for_expiry(self) -> bool:
        """Let real time pass if the last reply was `TryLater`. Return whether another round is worth a try."""
        last = next((call for call in reversed(self.script.calls) if call.replies), None)
        if last is None or last.replies[-1] != "NOT_SENT":
            return False
        step, waits_s = (self._matrix.saga.name, last.step), REAL_WAITS_S[self._operator_rounds - OPERATOR_ROUNDS :]
        if not waits_s:
            _waited_in_vain.add(step)
        if step in _waited_in_vain:
            return False
        for _ in range(round(waits_s[0] / REAL_WAITS_S[0])):  # A longer job would pass for a service.
            await asyncio.to_thread(time.sleep, REAL_WAITS_S[0])
        return True

    async def _settle(self, letter: saga_pb2.DeadLetter) -> bool:
        """Retry or resolve a dead letter. Return whether the command was accepted."""
        if letter.reason in INTERNAL_ERROR_REASONS:
            self.add_finding(f"an internal coordinator error opened a dead letter: {letter_text(letter)}")
        operator = OperatorServiceStub(self._environment.channel)
        try:
            if letter.reason in INFORMATIONAL_REASONS:
                await operator.ResolveDeadLetter(
                    operator_service_pb2.ResolveDeadLetterRequest(
                        dead_letter_id=letter.dead_letter_id,
                        resolution=saga_pb2.RESOLUTION_HAPPENED,
                        reason="read",
                    )
                )
            elif self._was_only_rejected(letter):
                self._resolved.add(letter.step)
                await operator.ResolveDeadLetter(
                    operator_service_pb2.ResolveDeadLetterRequest(
                        dead_letter_id=letter.dead_letter_id,
                        resolution=saga_pb2.RESOLUTION_DID_NOT_HAPPEN,
                        reason="the participant rejected every request",
                    )
                )
            else:
                await operator.RetryDeadLetter(
                    operator_service_pb2.RetryDeadLetterRequest(
                        dead_letter_id=letter.dead_letter_id, reason="the fault is lifted"
                    )
                )
        except grpc.aio.AioRpcError as refusal:
            if error_reason(refusal) not in ("RETRY_OUT_OF_ORDER", "DEAD_LETTER_CLOSED"):
                self.add_finding(f"{letter_text(letter)}; retrying it was refused: {refusal.details()}")
            return False
        return True

    def _was_only_rejected(self, letter: saga_pb2.DeadLetter) -> bool:
        """Whether the handler rejects an action whose outcome is unknown. Unless it seals that, no retry settles it."""
        calls = [call for call in self.script.calls if (call.step, call.direction) == (letter.step, ACTION)]
        replies = [reply for call in calls for reply in call.replies]
        is_unknown = letter.reason == saga_pb2.DeadLetter.REASON_OUTCOME_UNKNOWN
        return is_unknown and bool(replies) and replies[-1] in REJECTIONS and SUCCEEDED not in replies

    def _give_up(self, saga: saga_pb2.Saga, why: str) -> saga_pb2.Saga | None:
        """Report a saga that cannot end. Return it instead if the scenario expects its rollback to fail."""
        state = state_text(saga)
        if state == COMPENSATION_FAILED and state in self._case.ends:
            return saga
        letters = "; ".join(letter_text(letter) for letter in _open(saga))
        self._end = f"{state}, {letters}" if letters else state
        hint = REAL_CLOCK_HINT if self._operator_rounds >= OPERATOR_ROUNDS else ""
        self.add_finding(f"L1: the saga is {state} and never ends, {why}" + (f": {letters}" if letters else "") + hint)
        return None

    async def _check_stable(self, ended: saga_pb2.Saga) -> None:
        """Deliver delayed requests, wait, and check that the result is unchanged."""
        self.script.lift()
        calls = len(self.script.calls)
        if self._delayed:
            await self._environment.restart()  # exposes participants that keep idempotency keys only in memory
        await self.arrive()
        await self._rest()
        now = await self._environment.client.get(self._saga_id)
        for letter in _open(now):
            if letter not in _open(ended):
                self.add_finding(f"a dead letter was opened after the end: {letter_text(letter)}")
        if (now.state, now.output, now.failure) != (ended.state, ended.output, ended.failure):
            self.add_finding(f"S8: the saga was {state_text(ended)} and is {state_text(now)} a while later")
        once_compensated = {step.name for step in self._matrix.saga.steps_once_compensated}
        for call in self.script.calls[calls:]:
            if call.step not in once_compensated:
                self.add_finding(f"S8: {call} was made after the end")

    async def _rest(self) -> None:
        """Wait for late work. Stop early if only the coordinator is left, whose idle sweeps would dominate a case."""
        loop, first_s = asyncio.get_running_loop(), min(self._timing.rest_s, SHORTEST_REST_S)
        await asyncio.sleep(first_s)
        if not isinstance(loop, VirtualLoop) or loop.pacer.has_timers or not all(task.done() for task in self._tasks):
            await asyncio.sleep(self._timing.rest_s - first_s)

    def _check_result(self, saga: saga_pb2.Saga, end: End) -> None:
        """Check the final state against the case, and the calls against the invariants."""
        state = state_text(saga)
        self._end = f"{state}: {end.failure}" if isinstance(end, Compensated) else state
        if saga.unproven:
            self._end += ", unproven"
        if self._operator_rounds:
            self._end += ", after an operator's retry"
        self._state = state
        self._actions = {
            intent.step: saga_pb2.Intent.State.Name(intent.state).removeprefix("STATE_")
            for intent in saga.intents
            if intent.direction == saga_pb2.DIRECTION_ACTION
        }
        seen = History(
            saga=self._matrix.saga,
            calls=self.script.calls,
            state=state,
            actions=self._actions,
            abort_accepted=self._abort_accepted,
            settled_by_hand=self._unchecked_steps(),
        )
        if self.script.triggered:
            self._check_demands(saga, seen)
        for violation in violations(seen):
            self.add_finding(violation)

    def _check_demands(self, saga: saga_pb2.Saga, seen: History) -> None:
        """Check what the case demands once its faults have fired."""
        if seen.state not in self._case.ends and not (self.script.injectors and self._is_excused(saga, seen)):
            who = "the scenario" if self._case.scenario and not self.script.injectors else "this fault"
            self.add_finding(f"{who} must lead to {' or '.join(sorted(self._case.ends))}, and the saga is {seen.state}")
        if saga.unproven and Trait.UNPROVEN in self._matrix.forbid:
            self.add_finding("the end is unproven, which this matrix forbids")
        if self._operator_rounds and Trait.PARKED in self._matrix.forbid and COMPENSATION_FAILED not in self._case.ends:
            self.add_finding("the saga needed an operator, which this matrix forbids")

    def _is_excused(self, saga: saga_pb2.Saga, seen: History) -> bool:
        """Whether correct code may end in this state, although the case expects another."""
        if seen.actions.get(self._case.step) in ("FAILED", "TIMED_OUT"):
            return True  # the fault failed an optional step, so the saga took another branch
        return seen.state == COMPENSATED and reached_limit(saga.failure) and handlers_recovered(seen)

    async def _check_world(self, world: World, end: End) -> None:
        self._findings += await findings_of(lambda: world.check(end), "check")

    @property
    def _environment(self) -> Environment:
        if self._active_environment is None:
            raise RuntimeError("the case has not started")
        return self._active_environment

    def _kill(self) -> None:
        self.script.incarnation += 1
        self._environment.kill()

    async def _deliver_signal(self, step: str) -> None:
        """Send a signal when its step begins to wait, or as the case's fault says."""
        found = (each for each in self.script.injectors if isinstance(each, SignalFault) and each.at[0] == step)
        fault = next(found, None)
        delivery = None if fault is None else fault.delivery
        if delivery is not Delivery.EARLY:
            await self.script.waiting[step].wait()
        if fault is not None:
            fault.fires(step, ACTION)
        if delivery is Delivery.AFTER_KILL:
            self._kill()
        elif delivery is Delivery.AFTER_ABORT:
            await self.abort()
        elif delivery is Delivery.LATE:
            await self.script.lifted.wait()
            await asyncio.sleep(0.001)  # the operator's retry goes first
        accepted = await self._signal(step)
        if delivery is Delivery.BEFORE_KILL:
            self._kill()
        elif delivery is Delivery.REPEATED:
            again = await self._signal(step)
            await self.script.lifted.wait()
            if {again, await self._signal(step)} != {accepted}:
                self.add_finding(f"S11: the repeated signal of {step} got another answer")

    async def _interrupt_timer(self, fault: SignalFault) -> None:
        """Apply a fault to a sleep, or to a wait that gets no signal."""
        await self.script.waiting[fault.at[0]].wait()
        fault.fires(*fault.at)
        if fault.delivery in (Delivery.AFTER_KILL, Delivery.BEFORE_KILL):
            self._kill()
        elif fault.delivery is Delivery.AFTER_ABORT:
            await self.abort()

    async def _signal(self, step: str) -> bool:
        try:
            await self._environment.client.signal(self._saga_id, step, self._matrix.signals[step])
        except AmendsError as error:
            if not isinstance(error, SignalNotExpectedError):
                self.add_finding(f"the signal of {step} failed: {error}")
            return False
        return True

    async def _abort(self) -> None:
        request = saga_service_pb2.AbortSagaRequest(saga_id=self._saga_id, reason="the fault matrix aborts")
        try:
            await SagaServiceStub(self._environment.channel).AbortSaga(request)
        except grpc.aio.AioRpcError as refusal:
            if error_reason(refusal) == "PAST_POINT_OF_NO_RETURN":
                self._abort_accepted = bool(self._abort_accepted)
            else:
                self.add_finding(f"AbortSaga failed with {refusal.code().name}: {refusal.details()}")
        else:
            self._abort_accepted = True

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name="fault matrix")
        self._tasks.add(task)
        return task


def _open(saga: saga_pb2.Saga) -> Iterator[saga_pb2.DeadLetter]:
    return (letter for letter in saga.dead_letters if not letter.HasField("close_time"))


T = TypeVar("T")


async def _deliver(seen: ObservedCall, send: Send) -> Answer:
    """Send one copy of a request, and record the handler's own outcome."""
    outcome = UNKNOWN
    try:
        answer = await send()
        outcome = str(answer.outcome)
        return answer
    finally:
        seen.replies.append(outcome)


class Script:
    """Combines the injectors of one case into a `Fault`.

    Args:
        injectors: The injectors, outermost first.
        controls: The actions available to them.

    Attributes:
        calls: Every attempt, in start order.
        incarnation: The number of the current coordinator, from 1.
    """

    def __init__(self, injectors: Sequence[Injector], controls: Controls) -> None:
        self.injectors = tuple(injectors)
        self._controls = controls
        self.calls: list[ObservedCall] = []
        self.incarnation = 1
        self._order = 0
        self.waiting = defaultdict[str, asyncio.Event](asyncio.Event)
        self.lifted = asyncio.Event()
        self.points = PointWatcher(self.injectors, self.lifted.is_set)

    @property
    def triggered(self) -> bool:
        """Whether every injector has fired."""
        return all(injector.fire_count for injector in self.injectors)

    def lift(self) -> None:
        """Disable all injectors."""
        self.lifted.set()
        for injector in self.injectors:
            injector.lifted = True

    async def call(self, site: CallSite, send: Send) -> Answer:
        """Wrap and record a call."""
        seen = ObservedCall(
            step=site.step,
            direction=site.direction,
            key=site.key,
            attempt=site.attempt,
            incarnation=self.incarnation,
            order=self._next(),
            after_fault=any(injector.fire_count for injector in self.injectors),
        )
        self.calls.append(seen)
        try:
            deliver = partial(self.points.attempt, site, seen.visits, send)
            answer = await self._answer(site, partial(_deliver, seen, deliver))
            seen.outcome = str(answer.outcome)
        except asyncio.CancelledError:
            seen.outcome = "UNKNOWN"
            raise
        finally:
            seen.end_order = self._next()
        return answer

    async def write(self, site: WriteSite, commit: Callable[[], Awaitable[T]]) -> T:
        """Wrap a ledger write."""
        for injector in self.injectors:
            await injector.before_write(self._controls, site)
        result = await commit()
        for change in site.changes:
            if change.state == "WAITING":
                self.waiting[change.step].set()
        for injector in self.injectors:
            await injector.after_write(self._controls, site)
        return result

    def commit(self, site: CallSite) -> None:
        """In a participant, just before a guard commits."""
        for injector in self.injectors:
            injector.before_commit(site)

    async def _answer(self, site: CallSite, send: Send) -> Answer:
        for injector in reversed(self.injectors):
            send = partial(self._inject, injector, site, send)
        return await send()

    async def _inject(self, injector: Injector, site: CallSite, send: Send) -> Answer:
        answer = await injector.call(self._controls, site, send)
        return await send() if answer is None else answer

    def _next(self) -> int:
        self._order += 1
        return self._order
