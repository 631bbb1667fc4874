"""Invariants of a single decision that concern when and how often a call is retried. `rules.py` lists them."""

from collections.abc import Iterator

from amends_coordinator.core.model.events import Adopted, AttemptEnded
from amends_coordinator.core.model.states import IntentState, Outcome, SagaState
from tests.verification.model.explore.queueing import is_turn_away
lazy from tests.verification.model.explore.rules import Move


def unstarted_calls_are_bounded(move: Move) -> Iterator[str]:
    """A request to try later uses the budget once the saga's timeout no longer applies. An outage never does."""
    cause = move.cause
    if not (isinstance(cause, AttemptEnded) and cause.answer.outcome is Outcome.NOT_SENT) or cause.at.interrupted:
        return
    before, after = (saga.intent(cause.step, cause.direction) for saga in (move.before, move.saga))
    if not (before.in_flight and before.attempt == cause.attempt) or is_turn_away(cause):
        return
    budget_us = move.saga.plan.by_name[cause.step].call(cause.direction).retry.total_timeout_us
    if not cause.answer.status_code or move.before.state is SagaState.RUNNING:
        if after.spent_us > before.spent_us:
            yield f"{after.key} did not start, but used its budget"
    elif after.state is IntentState.PENDING:
        tested_us = before.spent_us if cause.answer.retry_delay_us else after.spent_us  # one attempt follows the delay
        if after.spent_us <= before.spent_us or tested_us >= budget_us:
            yield f"{after.key} can be told to try later for ever"


def requested_delays_are_kept(move: Move) -> Iterator[str]:
    """A retry waits as long as its participant asked, up to the call's limit, and a restart does not shorten that."""
    cause = move.cause
    for after in (each for each in move.saga.intents if each.state is IntentState.PENDING):
        before = move.before.intent(*after.key)
        retry = move.saga.plan.by_name[after.step].call(after.direction).retry
        if before is None or not retry.maximum_requested_delay_us:
            continue
        due_time = cause.at.now
        if isinstance(cause, Adopted) and before.waiting:
            due_time = before.next_attempt_time
        elif isinstance(cause, AttemptEnded) and (cause.step, cause.direction) == after.key and before.in_flight:
            due_time += min(cause.answer.retry_delay_us or 0, retry.maximum_requested_delay_us)
        if due_time > cause.at.now and (after.next_attempt_time or cause.at.now) < due_time:
            yield f"{after.key} is retried sooner than its participant asked"


def chosen_maximum_delays_are_kept(move: Move) -> Iterator[str]:
    """An outage does not lengthen the backoff beyond a `maximum_delay` that the user has chosen."""
    cause = move.cause
    if not isinstance(cause, AttemptEnded) or cause.answer.outcome is not Outcome.NOT_SENT:
        return
    before, after = (saga.intent(cause.step, cause.direction) for saga in (move.before, move.saga))
    retry = move.saga.plan.by_name[cause.step].call(cause.direction).retry
    backoff_us = retry.maximum_delay_us * (1 + cause.at.fraction) / 2
    longest_us = max(backoff_us, cause.answer.retry_delay_us or 0)
    if before.in_flight and after.waiting and after.next_attempt_time > cause.at.now + longest_us:
        yield f"{after.key} waits longer than its maximum delay"


def minimum_attempts_are_made(move: Move) -> Iterator[str]:
    """Unknown outcomes do not use up the time of a default budget before its minimum of attempts.

    A best-effort step with a long timeout is the exception, while its saga can still time out.
    """
    cause = move.cause
    if not isinstance(cause, AttemptEnded) or cause.answer.outcome is not Outcome.UNKNOWN:
        return
    after = move.saga.intent(cause.step, cause.direction)
    step = move.saga.plan.by_name[cause.step]
    retry = step.call(cause.direction).retry

    is_long = step.action.timeout_us * 2 > move.before.deadline_time - cause.at.now
    may_time_out = move.before.state is SagaState.RUNNING and not move.before.point_of_no_return_passed
    if step.best_effort and is_long and may_time_out:
        if after.spent_attempts > move.before.intent(*after.key).spent_attempts and not retry.maximum_attempts:
            yield f"{after.key} counts on extra attempts, which could use up the saga's time"
    elif 0 < after.spent_attempts < retry.minimum_attempts and after.spent_us >= retry.total_timeout_us:
        yield f"{after.key} has no time left after {after.spent_attempts} attempts"


def forbidden_retries_are_not_made(move: Move) -> Iterator[str]:
    """An action whose answer forbids a retry does not stay pending."""
    cause = move.cause
    if isinstance(cause, AttemptEnded) and cause.answer.forbids_retry:
        before, after = (saga.intent(cause.step, cause.direction) for saga in (move.before, move.saga))
        if before.in_flight and before.attempt == cause.attempt and after.state is IntentState.PENDING:
            yield f"{after.key} is retried although its participant forbade that"
