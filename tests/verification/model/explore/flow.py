"""Invariants of conditions, fan-out, best-effort and undo-only steps, signals, sleeps and polling."""

from collections.abc import Iterator

from msgspec.structs import replace

from amends_coordinator.core.decide import decide
from amends_coordinator.core.model.commands import Command, Signal
from amends_coordinator.core.model.decision import Decision
from amends_coordinator.core.model.events import EventContext, Woken
from amends_coordinator.core.model.ids import declared_name
from amends_coordinator.core.model.plan import (
    LONGEST_SLEEP_US,
    UNDO_ONLY,
    ForEachPlan,
    PollPlan,
    SignalPlan,
    SleepPlan,
    StepPlan,
)
from amends_coordinator.core.model.saga import STEP_DONE, Intent, Saga
from amends_coordinator.core.model.states import ACTION, DeadLetterReason, IntentState, SagaState
from amends_coordinator.core.operations.command_rules import decide_command
from tests.verification.model.explore.rules import Move
from tests.verification.model.explore.shapes import FAR_US, unreadable


def flow_violations(move: Move) -> Iterator[str]:
    """Yield every violation in a move whose plan lists all items."""
    saga = move.saga
    yield from _sleeping(move)
    for step in saga.plan.steps:
        action = saga.intent(step.name, ACTION)
        if action is not None and (
            step.has_flow or step.best_effort or isinstance(step.form, PollPlan) or action.bypassed
        ):
            yield from _outcome(move, step, action)
            yield from _wait(move, step, action)
            if isinstance(step.form, SleepPlan):
                yield from _sleep(move, step, action)
            elif step.planned_delay_us:
                yield from _timer(move, step, action, IntentState.TIMED_OUT, step.planned_delay_us)
            if isinstance(step.form, ForEachPlan):
                yield from _items(move, step, action)
        elif step.form == UNDO_ONLY and saga.state is not SagaState.RUNNING:
            yield f"S4: the undo-only step {step.name} was never recorded"


def _outcome(move: Move, step: StepPlan, action: Intent) -> Iterator[str]:
    runs = step.when is None or (step.when is not unreadable and step.when(move.saga.payloads))
    if (runs or step.when is unreadable) and action.state is IntentState.SKIPPED:
        yield f"S3: {step.name} was skipped although its condition is not false"
    if not runs and any(declared_name(call.step) == step.name for call in move.calls):
        yield f"S4: {step.name} is called although its condition is false"
    if action.state is IntentState.TIMED_OUT and not getattr(step.form, "continues_on_timeout", False):
        yield f"S3: the saga continues without the signal of {step.name}"
    if action.state is IntentState.FAILED and not step.best_effort:
        yield f"S3: the saga continues without {step.name}"
    blocking = {letter.reason for letter in move.saga.dead_letters if letter.step == step.name}
    blocking -= {DeadLetterReason.TERMINATED, DeadLetterReason.ABORT_TOO_LATE}
    if step.best_effort and (blocking or action.state is IntentState.REJECTED):
        yield f"L1: the best-effort step {step.name} stopped the saga"
    if isinstance(step.form, PollPlan) and action.state is IntentState.SUCCEEDED and action.response != b"done":
        yield f"S3: {step.name} succeeded before its operation finished"


def _wait(move: Move, step: StepPlan, action: Intent) -> Iterator[str]:
    is_open = action.state in (IntentState.WAITING, IntentState.QUEUED) and not action.awaits_child
    if is_open and move.saga.state is not SagaState.RUNNING:
        yield f"L1: {step.name} is {action.state} in a saga that is {move.saga.state}"
    if not isinstance(step.form, SignalPlan) or action.state is IntentState.RESOLVED:
        return
    before = move.before.intent(step.name, ACTION)
    if before is not None and before.response not in (None, action.response):
        yield f"S11: the signal of {step.name} was replaced"
    if before is not None and before.state is IntentState.WAITING and before.response != action.response:
        timeout_ends_step = (
            step.form.continues_on_timeout or step.best_effort or not move.before.point_of_no_return_passed
        )
        if timeout_ends_step and before.next_attempt_time <= move.cause.at.now:
            yield f"S12: {step.name} accepted a signal after its timeout"
    if action.state is IntentState.SUCCEEDED:
        if action.response != b"yes" or not move.saga.steps_done.issuperset(step.after):
            yield f"S3: {step.name} succeeded without an approving signal, or before its dependencies"
    elif action.response == b"yes" and action.state in (IntentState.REJECTED, IntentState.FAILED):
        yield f"S11: {step.name} timed out although its signal was accepted"
    has_timer = action.next_attempt_time is not None and not move.saga.is_stopped
    if has_timer and move.saga.due_time > max(action.next_attempt_time, move.cause.at.now):
        yield f"L1: the saga sleeps past the timeout of {step.name}"


def ignored_signal_violations(saga: Saga, signal: Signal, decision: Decision) -> Iterator[str]:
    """An open wait counts ten ignored signals, nothing else changes, and its timeout names them."""
    before = saga.intent(signal.step, ACTION)
    open_states = (IntentState.QUEUED, IntentState.WAITING, IntentState.PARKED)
    is_open = before is None or (before.state in open_states and before.response is None)
    expected = 10 if is_open and saga.state is SagaState.RUNNING and not saga.abort_requested else 0
    writes = 0
    while decision.changed and writes <= expected:
        writes += 1
        decision = decide_command(decision.saga, signal)
    if writes != expected:
        yield f"S11: {signal.step} writes {writes} ignored signals instead of {expected}"
    if not writes:
        return

    counted = decision.saga
    wait = counted.intent(signal.step, ACTION)
    unchanged = before or replace(wait, state=IntentState.QUEUED, response=None, next_attempt_time=None)
    if replace(counted, intents=saga.intents) != saga or wait != replace(unchanged, refusals=writes):
        yield f"S12: an ignored signal changed more than the count of {signal.step}"
    if wait.wait_end_time is not None:
        for time in (wait.wait_end_time, saga.deadline_time):
            yield from _names_ignored_signals(decide(counted, Woken(EventContext(time, signal.at.node))).saga, wait)


def _names_ignored_signals(saga: Saga, before: Intent) -> Iterator[str]:
    wait = saga.intent(*before.key)
    if wait.state is IntentState.DROPPED and saga.failure.reason == "TIMED_OUT":
        message = saga.failure.message
    elif wait.state not in (IntentState.WAITING, IntentState.DROPPED):
        message = wait.last_error
    else:
        return
    if f"step {wait.step} ignored ten or more signals" not in message:
        yield f"S11: a timeout does not say that {wait.step} ignored signals"


def _sleep(move: Move, step: StepPlan, action: Intent) -> Iterator[str]:
    if step.reads_time:
        yield from _sleep_from_data(move, step, action)
    else:
        yield from _timer(move, step, action, IntentState.SUCCEEDED, step.planned_delay_us)
    if isinstance(move.cause, Signal) and move.cause.step == step.name:
        yield f"S11: the sleep {step.name} accepted a signal"
    if action.next_attempt_time is not None and move.saga.due_time > max(action.next_attempt_time, move.cause.at.now):
        yield f"L1: the saga is not due when the sleep {step.name} ends"


def _sleep_from_data(move: Move, step: StepPlan, action: Intent) -> Iterator[str]:
    """A time that is unset or too far ahead fails the step, and a past one ends it. No event moves an end time."""
    sleep = step.form
    now = move.cause.at.now
    saga = move.saga
    left_us = LONGEST_SLEEP_US if sleep.read_us is unreadable else sleep.read_us(saga.payloads) - now * sleep.is_until
    before = move.before.intent(step.name, ACTION)
    limit_us = LONGEST_SLEEP_US if saga.plan.is_forward_only(step.name) else FAR_US
    if left_us >= limit_us:
        if action.state in (IntentState.WAITING, IntentState.SUCCEEDED):
            yield f"S3: {step.name} sleeps although its time is unset or too far ahead"
    elif left_us <= 0:
        is_stuck = action.state is IntentState.WAITING and not isinstance(move.cause, Command)
        if is_stuck or action.state in (IntentState.REJECTED, IntentState.FAILED):
            yield f"L1: {step.name} does not continue although its time is past"
    elif (step.name, DeadLetterReason.REFUSED) in {(each.step, each.reason) for each in saga.dead_letters}:
        yield f"L1: {step.name} needs an operator although its time is within the limit"
    elif not sleep.is_until:
        yield from _timer(move, step, action, IntentState.SUCCEEDED, left_us)
    elif action.state in (IntentState.REJECTED, IntentState.FAILED):
        yield f"L1: the timer of {step.name} failed its step"
    elif action.state is IntentState.SUCCEEDED and (before is None or before.state is not action.state):
        yield f"S3: the timer of {step.name} ended early"
    elif action.state is IntentState.WAITING and action.next_attempt_time != now + left_us:
        yield f"S12: the end of {step.name} differs from the time in the data"
    yield from _postpones_timeout(move, step, action, left_us)


def _postpones_timeout(move: Move, step: StepPlan, action: Intent, left_us: int) -> Iterator[str]:
    now = move.cause.at.now
    saga = move.saga
    before = move.before.intent(step.name, ACTION)
    begins = action.state is IntentState.WAITING and (before is None or before.state is not action.state)
    is_in_time = saga.point_of_no_return_passed and now < move.before.deadline_time
    if begins and is_in_time and saga.deadline_time < move.before.deadline_time + left_us:
        yield f"S12: {step.name} uses up the saga's timeout past the point of no return"


def _timer(move: Move, step: StepPlan, action: Intent, expired: IntentState, delay_us: int) -> Iterator[str]:
    """A timer runs once and for its whole time, and its end is no failure."""
    before = move.before.intent(step.name, ACTION)
    now = move.cause.at.now
    end_time = None if before is None else before.next_attempt_time
    expires = action.state is expired and (before is None or before.state is not expired)
    if expires and (end_time is None or now < end_time or action.response is not None):
        yield f"S3: the timer of {step.name} ended early, or despite a signal"
    runs = action.state is IntentState.WAITING and not isinstance(move.cause, Command)
    if runs and action.next_attempt_time != min(now + delay_us, now + delay_us if end_time is None else end_time):
        yield f"S12: the timer of {step.name} was restarted or shortened"
    is_failed = action.state in (IntentState.REJECTED, IntentState.FAILED)
    opened = list(move.saga.dead_letters)[len(move.before.dead_letters) :]  # a resolution replaces a rejected signal
    reasons = {letter.reason for letter in opened if letter.step == step.name}
    if action.response != b"no" and (is_failed or reasons - {DeadLetterReason.TERMINATED}):
        yield f"L1: the timer of {step.name} failed its step"


def _sleeping(move: Move) -> Iterator[str]:
    """A saga counts as sleeping, and so not as stalled, exactly while every step that is under way is a sleep."""
    saga = move.saga
    if not (saga.plan.sleeps and move.decision.changed) or isinstance(move.cause, Command):
        return
    active = [each for each in saga.intents if each.state not in STEP_DONE | {IntentState.QUEUED}]
    is_calm = saga.state is SagaState.RUNNING and not saga.attention_required
    only_sleeps = is_calm and active and all(each.step in saga.plan.sleeps for each in active)
    expected = min(each.next_attempt_time for each in active) if only_sleeps else None
    if saga.sleep_end_time != expected and move.cause.at.now >= saga.created_time:
        yield f"L1: the saga claims to sleep until {saga.sleep_end_time} instead of {expected}"


def _items(move: Move, step: StepPlan, action: Intent) -> Iterator[str]:
    calls = [intent for intent in move.saga.intents if intent.step.startswith(f"{step.name}.")]
    done = sum(call.direction is ACTION and call.state in STEP_DONE for call in calls)
    if action.state is IntentState.SUCCEEDED and done != step.form.count(move.saga.payloads):
        yield f"S3: {step.name} succeeded before all its items"
    if step.best_effort:
        yield from _best_effort_items(move, step, calls)
    # An operator's retries and calls that cannot be sent may exceed the limit. A new call may not.
    is_new = any(
        call.in_flight and move.before.intent(*call.key) is None for call in calls if call.direction != "LOOKUP"
    )
    running = sum((call.in_flight or call.awaits_child) and not call.unsent_us for call in calls)
    if is_new and running > step.form.concurrency:
        yield f"L2: {step.name} exceeds its concurrency"


def _best_effort_items(move: Move, step: StepPlan, calls: list[Intent]) -> Iterator[str]:
    failed = [call for call in calls if call.state is IntentState.FAILED]
    budget_us = step.form.item.action.retry.total_timeout_us
    if any("not sent" in call.last_error for call in failed) and sum(call.attempt > 0 for call in failed) < 2:
        yield f"S3: items of {step.name} were given up without an outage"
    unsent = [call for call in failed if call.unsent_us >= budget_us]
    is_new = any(move.before.intent(*call.key) is None for call in calls if call.in_flight)
    if is_new and len(unsent) >= max(2, step.form.concurrency) and len(unsent) == sum(not c.in_flight for c in calls):
        yield f"L2: {step.name} starts another item although its participant is down"
