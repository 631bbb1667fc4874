"""The guards that say whether a compensation is needed and safe, and what its answer proves."""

from amends_coordinator.core import guards
from amends_coordinator.core.model.answer import CONFLICT, AttemptResult
from amends_coordinator.core.model.ids import Instant
from amends_coordinator.core.model.plan import REJECTED_CODES, StepPlan
from amends_coordinator.core.model.saga import Intent
from amends_coordinator.core.model.states import Direction, Guarantee, IntentState, Outcome, Resolution, StepKind

_CONFIRMING_ANSWERS = 3


def needs_compensation(intent: Intent) -> bool:
    """Whether an action happened or may have happened."""
    if intent.state is IntentState.RESOLVED:
        return intent.resolution is Resolution.HAPPENED
    return intent.state in (IntentState.SUCCEEDED, IntentState.UNKNOWN)


def is_undone(compensation: Intent) -> bool:
    """Whether a compensation has ended, so that its step has no effect left."""
    return compensation.state in (IntentState.SUCCEEDED, IntentState.NOTHING_TO_UNDO, IntentState.RESOLVED)


def action_key_expired(step: StepPlan, action: Intent, compensation: Intent, now: Instant) -> bool:
    """Whether a compensation can find its work only by an action's key that the participant may have forgotten (S4).

    It would find nothing and leave the charge in place. Or it would repeat the action to learn its id, and pay twice.
    """
    undo = step.call(Direction.COMPENSATION)
    window_us = step.action.idempotency_window_us
    if not (window_us and undo.needs_action_key) or compensation.key_forced:
        return False
    has_response = undo.needs_response and action.response is not None
    return not has_response and now > action.created_time + window_us


def can_compensate(step: StepPlan, action: Intent) -> bool:
    """Whether the compensation can identify its work, by its request or through its barrier."""
    compensation = step.compensation
    return compensation is not None and (action.response is not None or compensation.finds_unanswered_work)


def lost_fields(step: StepPlan, action: Intent) -> tuple[str, ...]:
    """Return the fields of a compensation's request that stay empty until the barrier supplies a lost response (S4)."""
    return step.call(Direction.COMPENSATION).recovered_fields if action.response is None else ()


def may_have_missed_work(step: StepPlan, action: Intent, answer: AttemptResult) -> bool:
    """Whether a compensation may have ended only because its id was empty (S4).

    Its handler has returned before it opened the barrier, or has reported that it found nothing. A barrier that has
    nothing to undo answers with OK. So does a service that ignores the request for its stored response.
    """
    is_unconfirmed = answer.unguarded or answer.row_withheld or answer.outcome is not Outcome.SUCCEEDED
    return bool(guards.lost_fields(step, action)) and is_unconfirmed


def _reports_nothing_to_undo(step: StepPlan, answer: AttemptResult) -> bool:
    """Whether the answer has one of the compensation's `nothing_to_undo_codes`, which need not be rejections."""
    codes = step.call(Direction.COMPENSATION).nothing_to_undo_codes
    return answer.status_code in codes and answer.outcome is not Outcome.NOT_SENT


def found_nothing_to_undo(step: StepPlan, action: Intent, answer: AttemptResult) -> bool:
    """Whether a compensation found nothing to undo, and its action may never have happened."""
    return _reports_nothing_to_undo(step, answer) and action.unsettled and action.state is not IntentState.SUCCEEDED


def may_have_undone_earlier(step: StepPlan, compensation: Intent, answer: AttemptResult) -> bool:
    """Whether a compensation may have found nothing because its own unknown attempt did the work.

    The reply to a delete is lost, and every retry gets NOT_FOUND. A barrier would answer that retry with OK.
    """
    if step.guarantee is Guarantee.BARRIER or not _reports_nothing_to_undo(step, answer):
        return False
    # A listed code such as DATA_LOSS is itself an unknown outcome, but that attempt has found nothing either.
    had_other_answer = any(attempt.status_code != answer.status_code for attempt in compensation.attempts)
    return compensation.unsettled and (had_other_answer or answer.outcome in guards.REFUSALS)


def answer_may_be_stale(compensation: Intent) -> bool:
    """Whether a compensation must ask again before it believes that there is nothing to undo (S4).

    A release gets UNAVAILABLE without having run. Its retry reaches a replica that has not seen the seat yet, and gets
    NOT_FOUND. If the rollback ended there, the seat would stay held.
    """
    codes = [attempt.status_code for attempt in compensation.attempts[-_CONFIRMING_ANSWERS:]]
    return codes.count(codes[-1]) < _CONFIRMING_ANSWERS


def may_be_foreign_work(step: StepPlan, action: Intent, answer: AttemptResult) -> bool:
    """Whether a success may describe a resource that existed before the saga, which a compensation would delete (S4).

    A create gets ALREADY_EXISTS because its name is taken, and the lookup then finds the other owner's resource.
    """
    if action.state is IntentState.PENDING:  # The answer is the action's own.
        return answer.reason == CONFLICT
    was_refused = any(attempt.outcome is Outcome.REJECTED or attempt.reason == CONFLICT for attempt in action.attempts)
    return was_refused or bool(step.action.already_done_codes)


def may_have_met_conflict(step: StepPlan, action: Intent) -> bool:
    """Whether an attempt may have found its resource's name taken, so that a compensation deletes another's (S4).

    A create is lost, its retry gets ALREADY_EXISTS, and the rollback deletes by name. Every refusal counts, because
    APIs differ: etcd answers FAILED_PRECONDITION, and a Python step may give a conflict any reason.
    """
    codes = REJECTED_CODES | step.action.rejected_codes | step.action.already_done_codes
    return any(attempt.status_code in codes or attempt.reason == CONFLICT for attempt in action.attempts)


def may_undo_foreign_work(step: StepPlan, action: Intent) -> bool:
    """Whether a compensation needs an operator's consent, because it may delete another owner's resource (S4).

    The program gives that consent in advance with an explicit `OnUnknown.COMPENSATE`.
    """
    is_allowed = step.compensates_after_refusal or (step.handles_failure and not step.needs_proof)
    return not is_allowed and guards.rests_on_assumption(step, action) and guards.may_have_met_conflict(step, action)


def may_be_created_again(step: StepPlan, action: Intent, static_participants: frozenset[str]) -> bool:
    """Whether an unknown attempt of a successful action could take effect after its compensation (S4).

    A service that stores idempotency keys would ignore that attempt. A resource API recognizes a repeat only by the
    resource's name, and the delete frees that name. A service whose compensation finds its work by key does store them.
    """
    is_keyed = step.action.guarantee_declared and step.guarantee is Guarantee.KEY
    stores_keys = is_keyed and step.call(Direction.COMPENSATION).by_key
    gets_no_key = step.action.may_ignore_key and action.participant in static_participants and not stores_keys
    return gets_no_key or bool(step.action.already_done_codes)


def rests_on_assumption(step: StepPlan, action: Intent) -> bool:
    """Whether an action is still unsettled and no barrier would block it if it arrived late."""
    if not action.unsettled or step.guarantee is Guarantee.BARRIER:
        return False
    if not step.action.heartbeat_us:
        return step.kind is not StepKind.READ_ONLY
    return action.state is IntentState.SUCCEEDED or guards.may_still_run(step, action)
