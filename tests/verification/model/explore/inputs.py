"""Inputs other than answers: timers, crashes, aborts and operator commands."""

from collections.abc import Iterator

from msgspec.structs import replace

from amends_coordinator.core.abort import abort_failure, accept_abort
from amends_coordinator.core.decide import decide
from amends_coordinator.core.model.commands import (
    Command,
    DeferAbort,
    ReportChildren,
    RequestLookup,
    ResolveDeadLetter,
    RetryDeadLetter,
    RetrySaga,
    Signal,
    Terminate,
)
from amends_coordinator.core.model.decision import Decision
from amends_coordinator.core.model.events import (
    Adopted,
    AttemptEnded,
    BindingFailed,
    Event,
    EventContext,
    ExecutorFailed,
    Woken,
)
from amends_coordinator.core.model.ids import Instant
from amends_coordinator.core.model.plan import SignalPlan, SleepPlan
from amends_coordinator.core.model.saga import Intent, Saga
from amends_coordinator.core.model.states import ACTION, Guarantee, Resolution, SagaState
from tests.verification.model.explore import locking, queueing
from tests.verification.model.explore.canonical import NODE, is_sent
from tests.verification.model.explore.shapes import FAR_US, GRACE_US, IGNORED, TICK_US, Scenario

ACTOR = "somebody"
STATIC = frozenset({"shop.Shop"})
LONG_US = 20 * TICK_US
"""An outage longer than every retry budget and idempotency window."""


def moment(now: int, jitter: float = 0.0, *, interrupted: bool = False) -> EventContext:
    """Return the event context for a time."""
    return EventContext(Instant(now), NODE, jitter, GRACE_US, interrupted, STATIC, report_grace_us=GRACE_US)


NOW = moment(0)


def answer_times(intent: Intent, scenario: Scenario) -> tuple[int, ...]:
    """Return the times at which an in-flight call may end: after one tick, or after its key has expired."""
    soon = max(0, intent.attempt_start_time + TICK_US)
    return (soon, soon + LONG_US) if scenario.window or scenario.overtime or scenario.late else (soon,)


def events(saga: Saga, scenario: Scenario) -> Iterator[Event]:
    """Yield the possible timer, crash and executor failure events."""
    # An overdue long attempt would add a state for each of thousands of wake-ups.
    horizon_us = FAR_US // 10 if scenario.long_attempts else FAR_US
    if saga.due_time is not None and saga.due_time < horizon_us:
        yield Woken(moment(max(0, saga.due_time)))
        if scenario.late:
            yield Woken(moment(max(0, saga.due_time) + LONG_US))
    if scenario.crashes and not _is_at_rest(saga):
        yield Adopted(NOW)
        yield Adopted(moment(LONG_US))
    if scenario.executor_fails and not _is_at_rest(saga):
        yield ExecutorFailed(NOW, "")
    if scenario.queues:
        yield from _queue_events(saga, scenario)


def _queue_events(saga: Saga, scenario: Scenario) -> Iterator[Event]:
    """Yield the turn-aways, and the later wake-ups that the due time of a queued call hides."""
    for call in saga.intents:
        if is_sent(call) and not call.has_reported:  # A handler that reports has been let in.
            for time in answer_times(call, scenario):
                yield AttemptEnded(moment(time), *call.key, call.attempt, queueing.TURNED_AWAY)
    if queued := queueing.queued_calls(saga):
        time = queueing.wake_time(decide(saga, queueing.while_queued(Woken(NOW), queued)))
        if time is not None and 0 < time < FAR_US:
            yield Woken(moment(time))
        if not any(call.in_flight for call in saga.intents):
            yield Woken(moment(LONG_US))


def _is_at_rest(saga: Saga) -> bool:
    return saga.due_time is None


def written_by_others(saga: Saga, scenario: Scenario) -> Iterator[tuple[str, Saga]]:
    """Yield the changes made without a decision: an accepted abort, an expired deadline and a moving queue."""
    # A later abort changes no decision, which `graph` checks in every state.
    if scenario.aborts and saga.state is SagaState.RUNNING and not saga.abort_requested:
        aborted = accept_abort(saga, abort_failure("", Instant(0)))
        if aborted is not None and aborted is not saga:
            yield "an abort is accepted", aborted
    if scenario.timeouts and saga.state is SagaState.RUNNING and saga.deadline_time > 0:
        late = replace(saga, deadline_time=Instant(0), due_time=Instant(0))
        yield "the saga's time is up", late
    yield from locking.queue_changes(saga)


def commands(saga: Saga, scenario: Scenario) -> Iterator[Command]:
    """Yield the commands that an operator may send. The core refuses some of them."""
    if scenario.operator:
        for letter in saga.dead_letters:
            if letter.closed_time is not None:
                continue
            yield RetryDeadLetter(at=NOW, letter=letter.id)
            if scenario.window or scenario.guarantee is Guarantee.NONE:
                yield RetryDeadLetter(at=NOW, letter=letter.id, forced=True)
            if not scenario.resolves:
                continue
            yield RequestLookup(at=NOW, letter=letter.id)
            for resolution in Resolution:
                response = b"told" if resolution is Resolution.HAPPENED else None
                yield ResolveDeadLetter(at=NOW, letter=letter.id, resolution=resolution, actor=ACTOR, response=response)
        if scenario.resolves:
            yield RetrySaga(at=NOW)
    if scenario.retries_now:
        yield RetrySaga(at=NOW, failed_calls_only=True)
    yield from _late_aborts(saga, scenario)
    yield from _signals(saga, scenario)
    if scenario.terminate:
        yield Terminate(at=NOW, reason="")


def _late_aborts(saga, scenario):
    if scenario.aborts and saga.state is SagaState.RUNNING and saga.point_of_no_return_passed:
        yield DeferAbort(at=NOW, message="")


def _signals(saga, scenario):
    for step in (each for each in saga.plan.steps if isinstance(each.form, SignalPlan | SleepPlan)):
        yield from (Signal(at=NOW, step=step.name, payload=payload) for payload in (b"yes", b"no", IGNORED))
        wait = saga.intent(step.name, ACTION)
        if scenario.timeouts and wait is not None and wait.next_attempt_time is not None:
            yield Signal(at=moment(max(0, wait.next_attempt_time)), step=step.name, payload=b"yes")


def with_failed_bindings(before: Saga, decision: Decision, event: Event, scenario: Scenario) -> Iterator[Decision]:
    """Yield the decision, then its variants in which a new request cannot be built. A queued call has its request."""
    yield decision
    if not scenario.bindings:
        return
    for intent in decision.records.announced:
        if intent.attempt == 1 and intent.key not in queueing.queued_calls(before):
            beside = tuple(other.key for other in decision.records.announced if other is not intent)
            second = decide(decision.saga, BindingFailed(event.at, intent.step, intent.direction, "", beside))
            yield from with_failed_bindings(before, decision.followed_by(second), event, scenario)


def describe(what: Event | Command | str) -> str:
    """Describe an event for a trace."""
    match what:
        case str():
            return what
        case AttemptEnded():
            pause = " after a pause" if what.at.interrupted else ""
            return f"{what.step} {what.direction.lower()}: {_describe_answer(what)}{pause}"
        case Adopted():
            return "a restarted node adopts the saga" + (" after a long time" if what.at.now else "")
        case Woken():
            return "the timer fires" + (" after a long time" if what.at.now >= LONG_US else "")
        case RetryDeadLetter():
            return f"an operator retries {what.letter}" + (" by force" if what.forced else "")
        case ResolveDeadLetter():
            return f"an operator resolves {what.letter}: {what.resolution}"
        case RequestLookup():
            return f"the lookup of {what.letter} runs before the resolution"
        case _:
            return _describe_other(what)


def _describe_other(what: Event | Command) -> str:
    if isinstance(what, DeferAbort):
        return "an abort comes after the point of no return"
    if isinstance(what, ReportChildren):
        step, direction, answer = what.reports[0]
        return f"{step} {direction.lower()}: the report {answer.outcome} of {answer.child} arrives"
    return f"{what.step} gets the signal {what.payload}" if isinstance(what, Signal) else type(what).__name__


def _describe_answer(event: AttemptEnded) -> str:
    answer = event.answer
    if queueing.is_turn_away(event):
        return "turned away"
    code = f" {answer.status_code}" if answer.status_code else ""
    return f"{answer.outcome}{code}{' and abort' if answer.abort_reason else ''}"
