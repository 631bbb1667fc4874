"""The guards that say what a barrier's rows prove. `core.barrier` explains those rows."""

from amends_coordinator.core import guards
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.barrier import HANGING_ACTION, KEY_REUSED
from amends_coordinator.core.model.events import EventContext
from amends_coordinator.core.model.plan import Plan, StepPlan
from amends_coordinator.core.model.saga import Intent
from amends_coordinator.core.model.states import Direction, Guarantee, IntentState, Outcome, StepKind


def response_is_final(step: StepPlan, answer: AttemptResult) -> bool:
    """Whether a rejection in an OK response covers all attempts.

    A barrier repeats the first response of a key, except that it runs a declined retriable action again.
    """
    if step.kind is StepKind.READ_ONLY:
        return True
    return step.guarantee is Guarantee.BARRIER and step.kind is not StepKind.RETRIABLE and not answer.unguarded


def may_have_declined(step: StepPlan) -> bool:
    """Whether a barrier may take a declined action for a successful one.

    With `rejected_if`, a decline is an OK response, which the barrier stores like any other. If that reply is lost, a
    plain compensation would refund a charge that never happened.
    """
    return step.guarantee is Guarantee.BARRIER and step.action.rejection_in is not None


def may_undo_unrecorded(step: StepPlan, compensation: Intent) -> bool:
    """Whether a barrier may undo an action that happened but has no row.

    If the step declares a barrier, the missing row means that the work is not in this database. After an unknown
    attempt, the undo may have run before the barrier was added.
    """
    return step.guarantee is not Guarantee.BARRIER and not compensation.unsettled


def row_is_in_doubt(action: Intent, barrier_added: bool) -> bool:
    """Whether a declared barrier may have no row for an action that happened, so that it must confirm its check."""
    return barrier_added or action.barrier_missing or action.state is IntentState.RESOLVED


def may_gain_barrier(step: StepPlan) -> bool:
    """Whether a deployment can add an undeclared barrier between the step's action and its compensation.

    An annotated action writes its row even if another call weakens the step's guarantee.
    """
    return step.guarantee is not Guarantee.BARRIER and not step.action.barrier_annotated


def forced_undo_is_unproven(step: StepPlan, compensation: Intent, answer: AttemptResult) -> bool:
    """Whether a compensation's OK proves too little, because nothing confirms that a barrier has checked its row.

    Without the action's row, the handler may have had nothing to find the work by, and undone nothing. And if an
    earlier attempt of the compensation is unknown, the handler may have run twice.
    """
    may_need_row = step.guarantee is Guarantee.BARRIER or not step.call(Direction.COMPENSATION).identifies_work
    return answer.row_withheld and (may_need_row or compensation.unsettled)


def may_have_missed_barrier(step: StepPlan, intent: Intent, action: Intent, at: EventContext) -> bool:
    """Whether a deployment added or removed the barrier, so that an unknown attempt may have run without it."""
    is_unanswered = action.state is not IntentState.SUCCEEDED
    in_doubt = at.barrier_changed or intent.barrier_missing or (action.barrier_missing and is_unanswered)
    return in_doubt and step.kind is not StepKind.READ_ONLY and (action.unsettled or intent.unsettled)


def met_old_row(plan: Plan, step: StepPlan, answer: AttemptResult) -> bool:
    """Whether a barrier has refused a call for a row from an earlier use of the saga's id, so that no retry can help.

    A barrier also refuses an action that comes after its compensation or lookup. That is an ordinary rejection, and
    counts here only for a step that cannot be rejected.
    """
    is_used_up = answer.reason == HANGING_ACTION and answer.outcome is Outcome.REJECTED_SEALED
    return answer.reason == KEY_REUSED or (is_used_up and not guards.may_be_rejected(plan, step))
