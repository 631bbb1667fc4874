"""Settles the steps whose failure a saga function handles, and compensates single steps while the saga runs.

A *tried* step succeeds, or is rejected without an effect. The ordinary rules retry it and look it up. Where they would
roll the saga back, only this step is compensated, and its action stays `UNKNOWN` meanwhile. So it has no outcome, which
holds back a pivot and the commit. A rollback that begins meanwhile finds a compensation in progress, and continues it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends_coordinator.core import guards
from amends_coordinator.core.added_steps import plan_of
from amends_coordinator.core.explanations.assumptions import assumptions_of_undo
from amends_coordinator.core.functions.launches import change_state, state_of
from amends_coordinator.core.model.states import ACTION, PENDING, DeadLetterReason, Direction, IntentState
from amends_coordinator.core.settle import action_of, new_intent, schedule_retry
from amends_coordinator.core.text import clean_text
from amends_coordinator.core.transitions import IntentMove

if TYPE_CHECKING:
    from amends_coordinator.core.draft import Draft
    from amends_coordinator.core.model.ids import StepName
    from amends_coordinator.core.model.plan import StepPlan

UNCAUGHT = "the function does not catch this step's failure; retry it, or resolve it as HAPPENED with its response"


def settle(draft: Draft, step: StepPlan) -> None:
    """Move a tried step on after one of its calls has changed."""
    action = action_of(draft, step)
    lookup = draft.intent(step.name, Direction.LOOKUP)
    if action.state is not IntentState.UNKNOWN or (lookup is not None and lookup.state is PENDING):
        return

    compensation = draft.intent(step.name, Direction.COMPENSATION)
    if compensation is None:
        compensate_alone(draft, step)
    elif guards.is_undone(compensation):
        if guards.rests_on_assumption(step, action):
            for assumption in assumptions_of_undo(step, action):
                draft.assume(assumption, step.name)
        draft.move(action, IntentMove.REJECT)


def compensate_alone(draft: Draft, step: StepPlan) -> None:
    """Make a compensation due. A command may get here, and commands announce no calls."""
    action = action_of(draft, step)
    if action.state is IntentState.SUCCEEDED and guards.rests_on_assumption(step, action):
        for assumption in assumptions_of_undo(step, action):
            draft.assume(assumption, step.name)
    schedule_retry(draft, new_intent(draft, step, Direction.COMPENSATION), 0)


def park_uncaught(draft: Draft, name: StepName) -> bool:
    """Park a step whose failure a run has not caught, and take its outcome back. Return False if that is unsafe.

    The saga cannot roll back, and every further run would fail in the same way.
    """
    action = draft.intent(name, ACTION)
    state = state_of(draft)
    if action is None or not draft.saga.point_of_no_return_passed:
        return False
    plan = plan_of(draft)
    if not (guards.nothing_has_followed(plan, state, action) and guards.has_never_run(plan.by_name[name], action)):
        return False

    change_state(draft, outcome_count=state.outcome_count - 1, has_reacted=True)
    draft.move(action, IntentMove.PARK, outcome_number=0, resolution=None, resolved_by="")
    error = clean_text(f"{UNCAUGHT}. Its last error: {action.last_error or 'none'}")
    error_reason = action.attempts[-1].reason if action.attempts else ""
    draft.open_dead_letter(name, ACTION, DeadLetterReason.REFUSED, error, error_reason=error_reason)
    return True
