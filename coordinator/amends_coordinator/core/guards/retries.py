"""The guards that say whether and when a call may be sent again."""

from amends_coordinator.core import guards
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.events import EventContext
from amends_coordinator.core.model.ids import Instant
from amends_coordinator.core.model.plan import CallPlan, RetryPlan, StepPlan
from amends_coordinator.core.model.saga import Intent, Saga
from amends_coordinator.core.model.states import RUNNING, Direction, Guarantee, Outcome, SagaState, StepKind


def may_repeat_action(state: SagaState, step: StepPlan, intent: Intent, now: Instant) -> bool:
    """Whether an action may be retried. A rollback, `at_most_once` and an expired key each forbid it."""
    if state in guards.ROLLING_BACK:
        return False
    if intent.unsettled and step.at_most_once:
        return False
    return not guards.key_expired(step.action, intent, now)


def key_expired(call: CallPlan, intent: Intent, now: Instant) -> bool:
    """Whether a call that may have run is past its idempotency window, so that a retry could run it twice."""
    window_us = call.idempotency_window_us
    return window_us > 0 and intent.unsettled and not intent.key_forced and now > intent.created_time + window_us


def is_in_overtime(call: CallPlan, intent: Intent) -> bool:
    """Whether a pivot that may have run has spent its budget, and is still repeated because its key makes that safe."""
    return intent.unsettled and call.retry.total_timeout_us <= intent.spent_us < call.overtime_us


def overtime_has_ended(saga: Saga, call: CallPlan, intent: Intent, now: Instant) -> bool:
    """Whether a pivot in overtime gets no further attempt (S2, S10).

    The limit is the key's age and not a budget, because a provider forgets keys during our own downtime too. And if a
    customer has cancelled, another attempt could make the very payment that the earlier ones have not.
    """
    is_cancelled = saga.function is not None and saga.function.abort_message is not None
    return guards.is_in_overtime(call, intent) and (is_cancelled or now > intent.created_time + call.overtime_us)


def try_later_is_charged(state: SagaState, answer: AttemptResult) -> bool:
    """Whether a participant's request to try later uses the time of the call's budget.

    While the saga runs, that time is free, because the saga's timeout ends or reports a long wait. A rollback has no
    timeout, so a participant could otherwise put a compensation off for ever. An answer without a status code comes
    from no participant, and stays free.
    """
    return answer.outcome is Outcome.NOT_SENT and bool(answer.status_code) and state is not RUNNING


def is_owed_an_attempt(retry: RetryPlan, spent_attempts: int) -> bool:
    """Whether a call is retried although its time is up. One long attempt must not use up a default budget."""
    return spent_attempts < retry.minimum_attempts


def extra_attempt_endangers_saga(saga: Saga, step: StepPlan, call: Intent, now: Instant) -> bool:
    """Whether an attempt beyond the budget could time out a saga that can go on without this step.

    The later steps need time too, so there is no extra attempt if its timeout exceeds half of the time that the saga
    has left. A step with nothing to undo is cheap to give up. It also gets none if its last attempt took more than a
    tenth of that time.
    """
    if not (step.best_effort or step.handles_failure) or call.direction is not Direction.ACTION:
        return False
    has_effect = step.kind is not StepKind.READ_ONLY
    if has_effect and step.needs_proof and step.guarantee is not Guarantee.BARRIER:
        return False  # The step would wait for an operator.

    left_us = saga.deadline_time - now
    took_us = min(now - call.attempt_start_time, step.action.timeout_us)
    was_slow = not has_effect and took_us * 10 > left_us
    return guards.abort_applies(saga) and (was_slow or step.action.timeout_us * 2 > left_us)


def backoff_may_grow(retry: RetryPlan, answer: AttemptResult, at: EventContext) -> bool:
    """Whether an outage may lengthen the next delay. A delay that the user or the participant chose stays as it is.

    A held call must resume soon after its release, and a call that got no slot says nothing about an outage.
    """
    return retry.has_default_limits and answer.retry_delay_us is None and not (at.interrupted or at.slot_denied)


def forbids_repeat(step: StepPlan, intent: Intent) -> bool:
    """Whether a call may have run, and nobody has said that it is safe to send again (S16).

    A charge succeeds and its reply is lost. If the service does not deduplicate calls, a retry charges the card again.
    """
    return intent.unsettled and not (intent.by_client or step.is_repeatable(intent.direction))


def spends_forced_retry(step: StepPlan, intent: Intent, outcome: Outcome) -> bool:
    """Whether an operator's retry is used up. It allows one more attempt that may run, and no further ones (S16)."""
    return outcome is Outcome.UNKNOWN and guards.forbids_repeat(step, intent)


def may_double(step: StepPlan, intent: Intent, static_participants: frozenset[str]) -> bool:
    """Whether a retry may duplicate the call's effect, whatever it returns.

    An operator may retry a call that does not deduplicate. And a static participant may know nothing of idempotency
    keys, so a stored `KEY` that may have been a default does not count for it.
    """
    if guards.forbids_repeat(step, intent):
        return True
    if not intent.unsettled or intent.direction is Direction.LOOKUP or step.kind is StepKind.READ_ONLY:
        return False
    assumed = intent.participant in static_participants and not step.call(intent.direction).guarantee_declared
    return assumed and not intent.is_child


def ends_in_outage(step: StepPlan, call: Intent) -> bool:
    """Whether the time in which a call cannot be sent may end it.

    A tried call that may have run is retried instead. Its lookup and its compensation would meet the same outage.
    """
    if not step.handles_failure:
        return step.best_effort
    has_no_effect = step.kind is StepKind.READ_ONLY or not call.unsettled
    return call.direction is Direction.ACTION and has_no_effect and not call.is_child
