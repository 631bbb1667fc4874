"""Stops a saga function's long steps before the function undoes a step that they build on.

Suppose that a savepoint creates a database, and restores a backup into it with `compensation=False`. The function then
undoes the savepoint, and goes on. If the delete overtook the restore, the pieces that the restore wrote afterwards
would stay, and the saga would commit without a sign of them.

So the run names the cancelled long steps that must stop. The engine tells them to, and the function's compensations
wait until they have stopped. Each such step is then rejected, like a call that was withdrawn.

For the steps that cannot be stopped, the run does the waiting: it delays its request for the compensation.
"""

from collections.abc import Iterable

from amends_coordinator.core import guards
from amends_coordinator.core.draft import Draft
from amends_coordinator.core.explanations.assumptions import Assumption
from amends_coordinator.core.launches import action_named, change_state, state_of
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.growing_saga import WITHDRAWN
from amends_coordinator.core.model.ids import Instant, StepName
from amends_coordinator.core.model.instructions import CancelCall
from amends_coordinator.core.model.saga import Intent
from amends_coordinator.core.model.states import ACTION, PENDING, Direction, IntentState, Outcome
from amends_coordinator.core.settle import decide_unknown
from amends_coordinator.core.transitions import IntentMove

_UNWATCHED = AttemptResult(outcome=Outcome.UNKNOWN, message="cancelled because it could not be told to stop")


def stop(draft: Draft, name: StepName) -> None:
    """Note that a cancelled call must stop, if it is a long step that can stop midway without an operator."""
    state = state_of(draft)
    is_new = name in state.cancelled and name not in state.stopping
    if is_new and guards.may_stop_midway(draft.plan.by_name[name], action_named(draft, name)):
        change_state(draft, stopping=(*state.stopping, name))


def doubt_dependents(draft: Draft, names: Iterable[StepName]) -> None:
    """Mark the saga unproven for each of these long steps that may still write after a new compensation has run.

    That applies to a step that has left a hung handler. It also applies to one that is still running and has not been
    told to stop, although the SDK waits for such a step before it asks for the compensation.
    """
    for name in names:
        action = draft.intent(name, ACTION)
        if name in state_of(draft).stopping:
            continue
        # Without an action, the step's request may still be on its way.
        if not (action and guards.has_outcome(action)) or guards.may_wake_after_undo(draft.plan.by_name[name], action):
            draft.assume(Assumption.HANDLER_STOPPED, name)


def advance(draft: Draft) -> None:
    """End the steps that have stopped, instead of retrying them."""
    remaining: list[StepName] = []
    for name in state_of(draft).stopping:
        step = draft.plan.by_name[name]
        action = _end_if_at_rest(draft, action_named(draft, name))
        if not guards.has_outcome(action):
            remaining.append(name)

        # A compensation does not wait for a parked step, and an operator's resolution would erase that step's doubt.
        if not (guards.has_outcome(action) or action.state is IntentState.PARKED):
            continue
        if guards.may_wake_after_undo(step, action) or (not step.compensation and guards.may_still_run(step, action)):
            draft.assume(Assumption.HANDLER_STOPPED, name)
    change_state(draft, stopping=tuple(remaining))


def _end_if_at_rest(draft: Draft, action: Intent) -> Intent:
    step = draft.plan.by_name[action.step]
    lookup = draft.intent(action.step, Direction.LOOKUP)
    grace_end = _grace_end(draft, action)

    if grace_end is not None and grace_end <= draft.at.now:
        draft.instruct(CancelCall(action.step, ACTION))
        return draft.close_attempt(action, _UNWATCHED)  # Its handler gets a heartbeat in which to stop.
    if lookup is not None and lookup.state is PENDING:
        return action
    if guards.is_stopping_after_termination(step, action, draft.at.now):
        return action  # The operator's next command ends it.

    if step.compensation is None and (action.waiting or action.state is IntentState.PARKED):
        return draft.move(action, IntentMove.REJECT, last_error=WITHDRAWN)
    if action.waiting and not guards.may_withdraw(draft.saga, action, lookup):
        # `tries.settle` compensates the part, and then rejects the step.
        decide_unknown(draft, step, draft.put(action, unsettled=True, last_error=WITHDRAWN), is_answered=True)
    return action


def grace_ends(draft: Draft) -> list[Instant]:
    """Return when to cancel the attempts that must stop and have made no report, as behind a strict proxy."""
    end_times = (_grace_end(draft, action_named(draft, name)) for name in state_of(draft).stopping)
    return [time for time in end_times if time is not None]


def _grace_end(draft: Draft, action: Intent) -> Instant | None:
    if not action.in_flight or guards.rollback_awaits_stop(action):
        return None
    return Instant(action.attempt_start_time + draft.at.abort_grace_us)
