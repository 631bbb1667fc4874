"""Retry backoff and budgets.

A budget limits time, refusals and optionally attempts. Each attempt is charged its duration plus the backoff after it.
Queues, unsent attempts, attempts interrupted by a coordinator pause, and coordinator downtime cost no time (S12). The
exception is a participant that keeps asking to try later after a rollback has begun: see `guards.try_later_is_charged`.
A default budget also lasts for `RetryPlan.minimum_attempts`, unless an optional step would use up its saga's time.

Unsent time is counted apart. It never parks a call or rolls a saga back, but it limits how long a call can keep other
work waiting: see `stalled`. A wait for a slot counts only from the participant's last reply to any saga.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from msgspec import Struct, structs

from amends_coordinator.core import guards
from amends_coordinator.core.model.plan import PollPlan
from amends_coordinator.core.model.states import RUNNING, Outcome, SagaState

if TYPE_CHECKING:
    from amends_coordinator.core.model.answer import AttemptResult
    from amends_coordinator.core.model.events import EventContext
    from amends_coordinator.core.model.plan import RetryPlan
    from amends_coordinator.core.model.saga import Intent, Saga

MAX_EXPONENT = 40
"""Keeps the shift small. Any policy's maximum delay is reached long before."""

NO_ANSWER_CODES = frozenset({"", "DEADLINE_EXCEEDED", "UNAVAILABLE"})
"""The status codes of an attempt that a dead or hung participant leaves."""

CONTENTION = "CONTENTION"
"""The reason of an attempt whose transaction lost to another. The participant is healthy, so the backoff is short."""
CONTENTION_INITIAL_DELAY_US = 100_000
CONTENTION_MAXIMUM_DELAY_US = 5_000_000

WAITED_DIVISOR = 60
"""In an outage, the backoff grows by a second for each minute that the call has waited."""
OUTAGE_MAXIMUM_DELAY_US = 60_000_000
"""It grows no further, so that a saga resumes within a minute after any outage."""
TIME_LEFT_DIVISOR = 10
"""The longer backoff takes at most a tenth of the time until a deadline, because the later steps need time too."""

RETRY_STORM_CALLS = 100
"""If more calls of one method keep failing, their retries would slow the node down, so they back off sooner."""
DELAY_PER_FAILING_CALL_US = 50_000
"""Together they then make about 25 attempts a second, until their delay is `STORM_MAXIMUM_DELAY_US`."""
STORM_MAXIMUM_DELAY_US = 58_000_000
"""The sweeper needs the rest of the minute to load the saga again."""
STORM_FIRST_DELAY_US = 5_000_000
"""The first delay grows to this with the number of calls. Ten quick attempts of 3,000 would take minutes of CPU."""


class Charge(Struct, frozen=True):
    """The budget counters after an attempt, the next backoff, and whether the budget is exhausted."""

    refusals: int
    spent_us: int
    unsent_us: int
    delay_us: int
    spent: bool
    attempts: int = 0


def backoff_us(retry: RetryPlan, attempt: int, fraction: float) -> int:
    """Return the capped exponential backoff after `attempt`, with equal jitter."""
    doubled = retry.initial_delay_us << min(attempt - 1, MAX_EXPONENT)
    delay = min(max(doubled, retry.minimum_delay_us), retry.maximum_delay_us)
    half = delay // 2
    return half + int((delay - half) * fraction)


def retry_plan(
    saga: Saga, intent: Intent, answer: AttemptResult, at: EventContext, *, timer_time: int | None = None
) -> RetryPlan:
    """Return the retry plan for a failed attempt. A default backoff grows in a long outage, or if many calls fail.

    It shrinks again before each deadline, so that the call notices a participant that recovers just in time.
    `timer_time` is the end of the saga's next sleep or wait, which a function may use as a deadline for the call.
    """
    step = saga.plan.by_name[intent.step]
    call = step.call(intent.direction)
    retry = call.retry
    if guards.extra_attempt_endangers_saga(saga, step, intent, at.now):
        retry = replace(retry, minimum_attempts=0)
    if not guards.backoff_may_grow(retry, answer, at):
        return retry

    # Other sagas wait for a lock's holder. They also wait for a child, whose ancestors may have locks and deadlines.
    parent = None if saga.links is None else saga.links.parent
    if saga.plan.lock_names or (parent is not None and parent.is_awaited):
        return retry

    if answer.outcome is Outcome.NOT_SENT and not guards.try_later_is_charged(saga.state, answer):
        waited_us = intent.unsent_us
    elif isinstance(step.form, PollPlan):
        return retry  # Its spent time includes the intervals between healthy polls.
    else:
        waited_us = intent.spent_us

    deadline_limit_us = _delay_limit_us(
        saga.deadline_time - at.now, intent.created_time + call.idempotency_window_us - at.now
    )
    budget_limit_us = _delay_limit_us(retry.total_timeout_us - waited_us, time_left_us(intent, retry))
    outage_delay_us = min(waited_us // WAITED_DIVISOR, deadline_limit_us, budget_limit_us)

    # `TryLater` never ends a required step. Its default budget of 30 s would only force 15 early attempts on it.
    storm_delay_us = min(_storm_delay_us(intent, retry, at, timer_time), deadline_limit_us)
    if answer.outcome is not Outcome.NOT_SENT or saga.state is not RUNNING or guards.ends_in_outage(step, intent):
        storm_delay_us = min(storm_delay_us, budget_limit_us)

    maximum_delay_us = max(retry.maximum_delay_us, outage_delay_us, storm_delay_us)
    return replace(retry, minimum_delay_us=storm_delay_us, maximum_delay_us=maximum_delay_us)


def _delay_limit_us(*times_left_us: int) -> int:
    """Return the longest backoff before some deadlines. Those that have passed do not count."""
    limits_us = [left_us // TIME_LEFT_DIVISOR for left_us in times_left_us if left_us > 0]
    return min([OUTAGE_MAXIMUM_DELAY_US, *limits_us])


def _storm_delay_us(intent: Intent, retry: RetryPlan, at: EventContext, timer_time: int | None) -> int:
    """Return the backoff that the number of failing calls demands, or 0.

    Those calls may all belong to one tenant. Another call may be ready soon, so its own age limits its delay. The
    age includes its time in queues. Retries go before newer calls, so an overloaded node would otherwise stay behind.
    """
    if at.failing_count <= RETRY_STORM_CALLS or retry.maximum_attempts or not retry.has_default_initial_delay:
        return 0

    demanded_us = min(at.failing_count * DELAY_PER_FAILING_CALL_US, STORM_MAXIMUM_DELAY_US)
    age_us = max(0, at.now - intent.created_time)
    first_delay_us = STORM_FIRST_DELAY_US * demanded_us // STORM_MAXIMUM_DELAY_US
    delay_us = min(demanded_us, first_delay_us + 2 * age_us)
    if timer_time is None:
        return delay_us
    return min(delay_us, max(0, timer_time - at.now) // TIME_LEFT_DIVISOR)


def charge(
    intent: Intent, retry: RetryPlan, answer: AttemptResult, at: EventContext, state: SagaState = RUNNING
) -> Charge:
    """Charge an attempt that did not settle its call.

    The part of a requested delay beyond `maximum_delay` is charged after the budget is tested, so one more attempt
    follows it. If it outlasts the budget, the call is `stalled` meanwhile.
    """
    charged = _charge_attempt(intent, retry, answer, at, state)
    requested_us = min(answer.retry_delay_us or 0, retry.maximum_requested_delay_us)
    extra_us = requested_us - charged.delay_us
    if extra_us <= 0 or charged.spent or not answer.status_code:
        return charged

    spent_us = charged.spent_us
    unsent_us = charged.unsent_us
    cost_us = 0 if at.interrupted else extra_us
    is_charged = answer.outcome is not Outcome.NOT_SENT or guards.try_later_is_charged(state, answer)
    if is_charged:
        spent_us += cost_us
    if not is_charged or spent_us >= retry.total_timeout_us:
        unsent_us += cost_us
    return structs.replace(charged, spent_us=spent_us, unsent_us=unsent_us, delay_us=charged.delay_us + extra_us)


def _next_delay_us(intent: Intent, retry: RetryPlan, answer: AttemptResult, at: EventContext) -> int:
    backoff = retry
    if answer.outcome is Outcome.NOT_SENT and answer.reason == CONTENTION:
        backoff = replace(
            retry,
            initial_delay_us=min(retry.initial_delay_us, CONTENTION_INITIAL_DELAY_US),
            maximum_delay_us=min(retry.maximum_delay_us, CONTENTION_MAXIMUM_DELAY_US),
        )
    delay = backoff_us(backoff, max(intent.attempt, 1), at.fraction)
    if answer.retry_delay_us is not None:
        delay = max(delay, min(answer.retry_delay_us, retry.maximum_delay_us))
    return delay


def _charge_attempt(
    intent: Intent, retry: RetryPlan, answer: AttemptResult, at: EventContext, state: SagaState
) -> Charge:
    delay = _next_delay_us(intent, retry, answer, at)
    cost_us = 0 if at.interrupted else sent_us(intent, at) + delay
    queued_us = at.queued_us if at.silent_us is None else min(at.queued_us, at.silent_us)
    unsent_us = intent.unsent_us + (0 if at.interrupted else queued_us)

    if guards.try_later_is_charged(state, answer):
        spent_us = intent.spent_us + cost_us
        spent = spent_us >= retry.total_timeout_us and not at.interrupted
        return Charge(intent.refusals, spent_us, unsent_us, delay, spent=spent, attempts=intent.spent_attempts)
    if answer.outcome is Outcome.NOT_SENT:
        unsent_us += cost_us
        if at.slot_denied and at.silent_us is not None:
            # A busy participant is no outage, so the time before its last reply does not count.
            unsent_us = min(unsent_us, at.silent_us)
            left_us = retry.total_timeout_us - intent.spent_us - unsent_us
            if left_us > 0:
                delay = min(delay, left_us)  # a long backoff would delay the attempt that finds the budget spent
        return Charge(intent.refusals, intent.spent_us, unsent_us, delay, spent=False, attempts=intent.spent_attempts)

    if answer.status_code not in NO_ANSWER_CODES:
        unsent_us = 0  # the outage is over
    refusals = intent.refusals
    if answer.outcome in guards.REFUSALS:
        refusals += 1
    attempts = intent.spent_attempts
    if (retry.maximum_attempts or attempts < retry.minimum_attempts) and not at.interrupted:
        attempts += 1
    spent_us = intent.spent_us + cost_us
    if spent_us >= retry.total_timeout_us and guards.is_owed_an_attempt(retry, attempts):
        # The later attempts keep their share of the time. Suppose that a best-effort step's worker restarts after a
        # minute. With no time left, the step would be given up at the first attempt that finds no connection.
        spent_us = retry.total_timeout_us * attempts // retry.minimum_attempts

    is_out_of_time = spent_us >= retry.total_timeout_us and not at.interrupted
    is_out_of_attempts = 0 < retry.maximum_attempts <= attempts
    spent = is_out_of_time or refusals >= retry.maximum_refusals or is_out_of_attempts
    return Charge(refusals, spent_us, unsent_us, delay, spent=spent, attempts=attempts)


def sent_us(intent: Intent, at: EventContext) -> int:
    """Return the duration of the attempt that ends."""
    return max(0, at.now - intent.attempt_start_time)


def stalled(intent: Intent, retry: RetryPlan) -> bool:
    """Whether a call would have spent its budget if the time in which it could not be sent counted too."""
    return intent.unsent_us > 0 and time_left_us(intent, retry) <= 0


def time_left_us(intent: Intent, retry: RetryPlan) -> int:
    """Return how much longer a call may keep other work waiting."""
    return retry.total_timeout_us - intent.spent_us - intent.unsent_us


def unanswered(intent: Intent) -> bool:
    """Whether a call's last attempt could not be sent or got no answer."""
    return intent.attempt > 0 and (intent.unsent_us > 0 or intent.last_code in NO_ANSWER_CODES)
