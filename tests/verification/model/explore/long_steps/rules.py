"""The checks of a single decision about a long step. Like those of `explore.rules`, they call no guard."""

from amends_coordinator.core.model.commands import Command
from amends_coordinator.core.model.events import AttemptEnded, Reported
from amends_coordinator.core.model.instructions import CancelCall
from amends_coordinator.core.model.reports import STOPPED, Ending
from amends_coordinator.core.model.states import Direction, IntentState, Outcome, SagaState
from tests.verification.model.explore.canonical import NEW_CHECKPOINT, OPEN_STATES, is_sent
from tests.verification.model.explore.long_steps.handlers import FOUND_RETURNED, FOUND_WHOLE
from tests.verification.model.explore.rules import ignores_keys


def violations(move):
    if isinstance(move.cause, Command):
        return
    for call in long_calls(move.before):
        yield from _reports(move, call)
        yield from _budget(move, call)
        yield from _backoff(move, call)
    yield from _lookups(move)


def long_calls(saga):
    """Return the long calls that are in flight."""
    in_flight = (call for call in saga.intents if call.in_flight)
    return [call for call in in_flight if saga.plan.by_name[call.step].call(call.direction).heartbeat_us]


def answer_to(move, call):
    cause = move.cause
    is_answer = isinstance(cause, AttemptEnded) and (cause.step, cause.direction) == call.key
    return cause.answer if is_answer else None


def latest_report(call):
    """Return the last report of the attempt in flight, or None."""
    is_current = call.progress is not None and call.progress.attempt == call.attempt
    return call.progress if is_current else None


def _reports(move, call):
    after = move.saga.intent(*call.key)
    is_cancelled = CancelCall(*call.key) in move.decision.instructions
    if is_cancelled and latest_report(call) and not move.saga.plan.by_name[call.step].only_reads:
        yield f"S5: the rollback cancels {call.step} although it reports"

    is_own_report = isinstance(move.cause, Reported) and (move.cause.step, move.cause.direction) == call.key
    checkpoint = _checkpoint(call.progress)
    if is_own_report:
        checkpoint = move.cause.progress.checkpoint or checkpoint
    elif answer := answer_to(move, call):
        checkpoint = _checkpoint(answer.progress) or checkpoint
    if after.state in OPEN_STATES and _checkpoint(after.progress) != checkpoint:
        yield f"L1: a retry of {call.step} would not resume from its last checkpoint"


def _checkpoint(progress):
    return "" if progress is None else progress.checkpoint


def _lookups(move):
    """An upload completes, and its reply is lost. The retry's refusal must not hide the work that the lookup finds."""
    cause = move.cause
    is_whole = isinstance(cause, AttemptEnded) and cause.answer in (FOUND_WHOLE, FOUND_RETURNED)
    if not is_whole:
        return

    state = move.saga.intent(cause.step, Direction.ACTION).state
    is_proof = cause.answer == FOUND_RETURNED or move.saga.plan.by_name[cause.step].lookup.finds_only_whole
    if state is not IntentState.SUCCEEDED and (is_proof or state is not IntentState.PARKED):
        yield f"S12: {cause.step} has failed although its lookup has found the whole work"


def _budget(move, call):
    """An unknown attempt is free if it has advanced, stopped or lost its node. Any other costs its own duration.

    An error during a shutdown counts as a stop here.
    """
    after = move.saga.intent(*call.key)
    if after.in_flight or after.attempt != call.attempt or after.attempts[-1].outcome is not Outcome.UNKNOWN:
        return

    attempt = after.attempts[-1]
    answer = answer_to(move, call)
    has_advanced = NEW_CHECKPOINT in (_checkpoint(call.progress), _checkpoint(answer and answer.progress))
    has_stopped = attempt.reason == STOPPED or (answer is not None and answer.ending is Ending.SHUT_DOWN)
    is_free = has_advanced or has_stopped or not attempt.status_code
    is_refused = answer is not None and answer.is_final
    cost_us = after.spent_us - call.spent_us

    if has_advanced and after.waiting and (after.spent_us or after.spent_attempts):
        yield f"S12: an attempt of {call.step} that has advanced does not refill its budget"
    if is_free and (cost_us > 0 or after.spent_attempts > call.spent_attempts):
        yield f"S12: an attempt of {call.step} that has advanced, stopped or lost its node spends its budget"
    if is_free and _may_resume(move, call) and not (after.waiting or is_refused):
        yield f"S12: {call.step} is given up after an attempt that has advanced, stopped or lost its node"
    if cost_us > attempt.end_time - attempt.start_time + _backoff_us(move, call, call.attempt):
        yield f"S12: the time after the end of an attempt of {call.step} spends its budget"
    if not (is_free or cost_us or move.cause.at.interrupted) and after.waiting:
        yield f"L1: {call.step} can fail for ever without advancing"


def _backoff(move, call):
    """The backoff grows after an error or a hang, even with a new checkpoint. It does not grow after a stop."""
    after = move.saga.intent(*call.key)
    answer = answer_to(move, call)
    if answer is None or answer.progress is None or not after.waiting or after.attempt != call.attempt:
        return

    delay_us = after.next_attempt_time - move.cause.at.now
    since_start_us = after.next_attempt_time - call.attempt_start_time
    if answer.reason == STOPPED or answer.ending is Ending.SHUT_DOWN:
        if delay_us > _backoff_us(move, call, attempt=1):
            yield f"S12: a stop of {call.step} lengthens its backoff"
    elif not answer.retry_delay_us and since_start_us < _backoff_us(move, call, call.attempt):
        yield f"S12: {call.step} keeps failing, and does not back off"


def _backoff_us(move, call, attempt):
    """The exploration's jitter always halves the delay."""
    retry = move.before.plan.by_name[call.step].call(call.direction).retry
    return min(retry.initial_delay_us << (attempt - 1), retry.maximum_delay_us) // 2


def _may_resume(move, call):
    if ignores_keys(move.before.plan.by_name[call.step], call):
        return False
    if call.direction is Direction.COMPENSATION:
        return True
    before = move.before
    is_healthy = before.state is SagaState.RUNNING and not before.abort_requested
    is_in_time = move.cause.at.now < before.deadline_time
    is_stopped_by_other = move.saga.failure is not None and move.saga.failure.step != call.step
    return is_healthy and is_in_time and not (is_stopped_by_other or before.plan.by_name[call.step].at_most_once)


def cut_off_handlers(move):
    """Yield each long call whose handler this move leaves running, and for how long it may go on."""
    abandoned = set(move.abandoned)
    for call in filter(is_sent, long_calls(move.before)):
        step = move.before.plan.by_name[call.step]
        answer = answer_to(move, call)
        is_broken = answer is not None and answer.outcome is Outcome.UNKNOWN and answer.progress is None
        if step.only_reads or not (is_broken or call.key in abandoned):
            continue

        report = latest_report(call)
        if report is None:
            yield call.key, step.call(call.direction).heartbeat_us
        else:
            yield call.key, report.heartbeat_us - _since_permit_us(move.cause, call, report)


def _since_permit_us(cause, call, report):
    """Return for how long a handler has been without a permit when its saga is adopted."""
    lease_left_us = getattr(cause, "lease_left_us", {}).get(call.attempts[-1].node)
    return 0 if lease_left_us is None else max(0, report.early_stop_us - lease_left_us)
