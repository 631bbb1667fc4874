"""Settles the steps whose failure a saga function handles, and compensates single steps while the saga runs.

A *tried* step is that of a `try_call`, or of a `call` in a savepoint. The function may react to its failure with a
fallback, so it must see a failure only once the step has no effect left.

The ordinary rules retry a tried step and look it up. Where they would roll the saga back, only this step is
compensated, and it is rejected after that. Its action stays `UNKNOWN` meanwhile. It thus has no outcome, so a pivot and
the commit wait for it. A rollback that begins meanwhile finds the compensation in progress, and continues it.
"""

from amends_coordinator.core import guards
from amends_coordinator.core.draft import Draft
from amends_coordinator.core.explanations.assumptions import assumptions_of_undo
from amends_coordinator.core.launches import change_state, state_of
from amends_coordinator.core.model.ids import StepName
from amends_coordinator.core.model.plan import StepPlan
from amends_coordinator.core.model.states import ACTION, PENDING, DeadLetterReason, Direction, IntentState
from amends_coordinator.core.session_rules import plan_of
from amends_coordinator.core.settle import action_of, new_intent, park_unsafe_undo, schedule_retry
from amends_coordinator.core.text import clean_text
from amends_coordinator.core.transitions import IntentMove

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
    """Make one step's compensation due, without a rollback.

    Its attempt is not announced here, because this may run in an operator's command or a relayed request, and only the
    saga's executor sends calls.
    """
    action = action_of(draft, step)
    if action.state is IntentState.SUCCEEDED and guards.rests_on_assumption(step, action):
        for assumption in assumptions_of_undo(step, action):
            draft.assume(assumption, step.name)
    if not park_unsafe_undo(draft, step):
        schedule_retry(draft, new_intent(draft, step, Direction.COMPENSATION), 0)


def park_uncaught(draft: Draft, name: StepName) -> bool:
    """Park a step whose failure the function has not caught, and remove that failure from the history.

    Past the point of no return the saga cannot roll back, and every further run would replay the same failure. Once the
    step is parked, an operator can retry or resolve it. Return False if that is unsafe, because the history has gone on
    from the failure, the step has run and was undone, or its request was too large to store.
    """
    action = draft.intent(name, ACTION)
    state = state_of(draft)
    if action is None or not draft.saga.point_of_no_return_passed or guards.lacks_request(action):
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
