"""Finds the actions that wait for an operator because the ledger has lost what an earlier run of their saga did.

Either a restore lost the action's outcome, or its barrier has the row of another request. The earlier run may have
committed, so the saga's timeout must not undo it meanwhile. Nor must the timeout of an ancestor, which learns of such
an action from its child's status.

A restored saga that is stopped counts too. An operator may have retried it after the backup, and it may have committed.
"""

from amends_coordinator.core import guards
from amends_coordinator.core.explanations.assumptions import was_restored
from amends_coordinator.core.index.progress import Timer
from amends_coordinator.core.index.view import SagaView
from amends_coordinator.core.model.barrier import KEY_REUSED
from amends_coordinator.core.model.saga import DeadLetter, Intent, Saga
from amends_coordinator.core.model.states import ACTION, DeadLetterReason, IntentState, SagaState

_REASONS = frozenset({DeadLetterReason.OUTCOME_UNKNOWN, DeadLetterReason.FAILED})


def may_be_undone(saga: Saga) -> bool:
    """Whether a timeout could undo the saga. A parent can undo a child that has passed its point of no return."""
    parent = None if saga.links is None else saga.links.parent
    return guards.abort_applies(saga) or (saga.state is SagaState.RUNNING and parent is not None and parent.is_awaited)


def awaits_operator(view: SagaView) -> bool:
    """Whether the saga's timeout waits for such an action, of its own or of a descendant."""
    is_parked_here = lost_outcome_letter(view) is not None and guards.abort_applies(view.saga)
    return is_parked_here or child_with_lost_outcome(view) is not None


def lost_outcome_letter(view: SagaView) -> DeadLetter | None:
    """Return the open dead letter of such an action."""
    if _REASONS.isdisjoint(view.dead_letters.reasons) or not may_be_undone(view.saga):
        return None
    for letter in filter(guards.letter_is_open, view.dead_letters):
        is_restored_stop = letter.reason is DeadLetterReason.FAILED and was_restored(view.saga)
        if is_restored_stop or letter.error_reason == KEY_REUSED or _is_of_restored_action(view, letter):
            return letter
    return None


def _is_of_restored_action(view: SagaView, letter: DeadLetter) -> bool:
    action = None if letter.step is None else view.intent(letter.step, ACTION)
    if action is None or action.state is not IntentState.PARKED:
        return False
    return bool(action.attempts) and action.attempts[-1].restored


def child_with_lost_outcome(view: SagaView) -> Intent | None:
    """Return a call of a running saga whose child has reported such an action."""
    if view.saga.state is not SagaState.RUNNING:
        return None
    return next(view.rows(view.index.timers.entries(Timer.LOST_CHILD)), None)
