"""The guards of steps with a heartbeat. `core.long_steps` explains their terms."""

from collections.abc import Iterable

from amends_coordinator.core import guards
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.ids import Instant
from amends_coordinator.core.model.plan import CallPlan, StepPlan
from amends_coordinator.core.model.reports import SILENT, STOPPED, Ending
from amends_coordinator.core.model.saga import Attempt, Intent
from amends_coordinator.core.model.states import Guarantee, OnUnknown, Outcome


def may_still_run(step: StepPlan, action: Intent) -> bool:
    """Whether a long step has an unknown attempt that has not said that it stopped or ended (S4).

    A restore hangs, and its retry finishes elsewhere. A rollback deletes the database. The first handler then wakes up,
    and writes one more piece. This also holds for a step with `compensation=False`, which has the kind `READ_ONLY`.
    """
    if step.only_reads or not (step.action.heartbeat_us and action.unsettled):
        return False
    has_reported_end = any(attempt.reason == STOPPED or attempt.has_ended for attempt in action.attempts)
    return not (has_reported_end and _have_all_ended(action, action.attempts))


def _have_all_ended(call: Intent, attempts: Iterable[Attempt]) -> bool:
    """Whether no handler can still be working for these attempts of a long call, or for those that are left out."""
    if call.attempts_left_out and not call.attempts[0].left_out_have_ended:
        return False
    return not any(attempt.may_be_working for attempt in attempts)


def may_have_missed_part(step: StepPlan, action: Intent) -> bool:
    """Whether a compensation that found nothing leaves a long step in doubt, although its handlers have stopped (S4).

    A restore copies two chunks and stops. Its compensation reaches a replica that has not seen them, and gets
    NOT_FOUND. Only an OK says that the chunks are gone.
    """
    is_long = step.action.heartbeat_us > 0
    return is_long and step.guarantee is not Guarantee.BARRIER and not guards.may_still_run(step, action)


def rollback_awaits_stop(call: Intent) -> bool:
    """Whether a rollback waits for a long step's attempt beyond the grace period, because it is going to stop (S5)."""
    return call.has_reported or call.attempts[-1].end_time is not None


def handler_may_outlive(answer: AttemptResult) -> bool:
    """Whether a long step's attempt has ended without a word from its handler, which may still be working (S2, S5)."""
    has_answered = answer.progress is not None or answer.is_final or answer.forbids_retry or answer.status_code == "OK"
    return answer.outcome is Outcome.UNKNOWN and not has_answered


def stopped_time(plan: CallPlan, call: Intent, end_time: Instant) -> int:
    """Return by when a live handler has made its next report after `end_time`, and so has stopped."""
    declared_by_handler_us = call.progress.heartbeat_us if call.progress and call.has_reported else 0
    return end_time + (declared_by_handler_us or plan.heartbeat_us)


def is_stopping_after_termination(step: StepPlan, call: Intent, now: Instant) -> bool:
    """Whether a termination has cancelled a long step's attempt, whose handler may still be working (S2, S5)."""
    if call.in_flight or not call.attempts or step.only_reads:
        return False
    plan = step.call(call.direction)
    last = call.attempts[-1]
    if not plan.heartbeat_us or last.end_time is None or last.outcome is not Outcome.UNKNOWN or last.status_code:
        return False
    return now < guards.stopped_time(plan, call, last.end_time)


def has_done_part(call: Intent) -> bool:
    """Whether a long step has a checkpoint, so that no refusal of it can mean that nothing happened (S4)."""
    return call.progress is not None and bool(call.progress.checkpoint)


def has_advanced(call: Intent) -> bool:
    """Whether a long step's latest attempt has moved the checkpoint (S12)."""
    return call.progress is not None and call.progress.checkpoint_attempt == call.attempt


def is_refused_midway(call: Intent, answer: AttemptResult) -> bool:
    """Whether a refusal shows that a long step's work is unfinished (S3).

    An upload completes, and its reply is lost. The retry is refused because the upload is complete, perhaps after it
    has repeated the last pieces. So a refusal counts only if its attempt had work left to do, and no earlier attempt
    can have gone further than its checkpoint. It then holds for as long as the retries are refused too.
    """
    if not (answer.is_final or answer.outcome in (Outcome.REJECTED, Outcome.REJECTED_SEALED)):
        return False
    return guards.is_known_unfinished(call) or (guards.has_advanced(call) and _have_all_ended(call, call.attempts[:-1]))


def is_known_unfinished(action: Intent) -> bool:
    """Whether a long step's refusal overrules its lookup, which can have found only a part of the work (S3)."""
    return action.progress is not None and action.progress.is_refused


def may_have_found_part(step: StepPlan, action: Intent, found: AttemptResult) -> bool:
    """Whether a lookup's success may describe only a part of a long step's work (S3).

    An import fails at row 15 of 30, and its lookup asks whether any row has the step's key.
    """
    if step.lookup is None or step.lookup.finds_only_whole or not guards.has_done_part(action):
        return False
    has_declined = any(past.status_code == "OK" and past.outcome in guards.REFUSALS for past in action.attempts)
    has_finished = found.ending is Ending.RETURNED or action.last_code in step.action.already_done_codes
    return has_declined or not has_finished


def is_tried_and_put_off(step: StepPlan, action: Intent, answer: AttemptResult) -> bool:
    """Whether a tried long step that asks to try later may be given up, so that its function can use a fallback (L1).

    The step has done a part of its work, so `ends_in_outage` would keep retrying it. But here the service does answer,
    so it can also take the compensation that undoes that part.
    """
    asks_to_wait = answer.outcome is Outcome.NOT_SENT and bool(answer.status_code)
    return step.handles_failure and asks_to_wait and guards.has_done_part(action)


def may_stop_midway(step: StepPlan, action: Intent) -> bool:
    """Whether a running function's long step can be stopped without an operator. Otherwise it runs to its end."""
    if not step.action.heartbeat_us:
        return False
    may_undo_part = (
        step.handles_failure and step.on_unknown is not OnUnknown.PARK and guards.can_compensate(step, action)
    )
    return step.compensation is None or may_undo_part


def undo_awaits_stop(action: Intent | None) -> bool:
    """Whether a running function's compensation waits for a long step that has been told to stop (S5)."""
    return action is not None and action.in_flight


def may_wake_after_undo(step: StepPlan, action: Intent) -> bool:
    """Whether a long step that has an outcome has left a hung handler, which may write after a function's undo (S3).

    Only a barrier that the step's own compensation has sealed would block that handler.
    """
    has_hung = any(attempt.reason == SILENT for attempt in action.attempts)
    is_blocked = step.guarantee is Guarantee.BARRIER and step.compensation is not None
    return has_hung and not is_blocked and guards.may_still_run(step, action)
