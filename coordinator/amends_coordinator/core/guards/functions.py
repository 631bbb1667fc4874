"""The guards of a saga function's runs, waits, pivots and tried steps. See `core.functions`."""

from collections.abc import Iterable

from amends_coordinator.core import guards
from amends_coordinator.core.model.growing_saga import (
    LAUNCH,
    FunctionState,
    GrowingPlan,
    SagaSession,
    Suspension,
    signal_of,
)
from amends_coordinator.core.model.ids import StepName
from amends_coordinator.core.model.plan import StepPlan
from amends_coordinator.core.model.saga import Intent, Saga
from amends_coordinator.core.model.states import RUNNING, Direction, IntentState, Resolution, StepKind

_LIVE_LAUNCH = frozenset({IntentState.PENDING, IntentState.WAITING})


def is_live_run(session: SagaSession, launch: Intent | None, driver: int) -> bool:
    """Whether a run may drive its saga function: it is that of the latest launch, and has not ended."""
    return launch is not None and launch.state in _LIVE_LAUNCH and session.driver <= driver == launch.attempt


def has_lost_outcome(saga: Saga, outcome_token: str) -> bool:
    """Whether a run has seen an outcome that its saga does not have (S2).

    A run gets the success of a reservation, and the node crashes before it stores that. An operator then resolves the
    step as not having happened. Without this rule, the old run would go on to charge for the reservation.
    """
    if not outcome_token:
        return False
    step, _, _ = outcome_token.partition("/")
    action = saga.intent(StepName(step), Direction.ACTION)
    return action is None or action.outcome_token != outcome_token


def is_suspended(saga: Saga, launch: Intent | None) -> bool:
    """Whether a saga function has no run, and the next outcome launches one."""
    if launch is None or saga.session is None:
        return False
    return launch.state is IntentState.WAITING and saga.session.driver > launch.attempt


def has_lost_signal(state: FunctionState, intents: Iterable[Intent]) -> bool:
    """Whether a function that has ended leaves a signal unused, although its sender counts on it (S3).

    If it could not claim a key, the signals that were meant for it have gone to the key's holder.
    """
    for intent in intents:
        if intent.is_acknowledged and signal_of(intent.step):
            if intent.state is not IntentState.SUCCEEDED or intent.step in state.refused_signals + state.unseen_waits:
                return True
        elif intent.is_refusable and intent.step in state.unseen_waits:  # Its sender has learnt that a wait took it.
            return True
    return state.lacks_key


def overtakes(later: Intent, earlier: Intent) -> bool:
    """Whether a wait takes a signal before one that was queued ahead of it (S3).

    The queue orders most signals, because their times may come from the clocks of different nodes. But "withdrawn" may
    be kept for its key while "approved" is sent by saga id and queued. Without this rule, the order would ship.
    """
    return later.was_kept and later.arrival_order < earlier.arrival_order


def has_listed_waits(saga: Saga, state: FunctionState, launch: Intent | None) -> bool:
    """Whether a function has listed its open waits since its last outcome. Only then may one of them end (S3).

    The function may react to an outcome by cancelling a wait. If that wait had ended first, it would have taken a
    signal that the function never reads.
    """
    return guards.is_suspended(saga, launch) or (
        saga.session is not None and guards.is_live_run(saga.session, launch, state.listener)
    )


def pivot_stops_waits(pivot: Intent | None) -> bool:
    """Whether no wait may end until the open pivot has an outcome (S6). That holds unless the pivot is a child saga.

    If a wait for "cancel" ended during the payment, the function would learn of it when it can no longer roll back.
    """
    return pivot is not None and not pivot.is_child


def waits_yielding_to_calls(saga: Saga, state: FunctionState) -> tuple[StepName, ...]:
    """Return the waits that may end only once the function has nothing else to do (S6).

    A task listens for "cancel" and then raises `Rejected`. The signal arrives during the pivot. If its wait ended while
    the paid order is being shipped, the function would fail instead of committing.
    """
    return state.early_waits if guards.is_past_point_of_no_return(saga) else ()


def has_seen_everything(state: FunctionState, outcome_count: int, is_wait_due: bool) -> bool:
    """Whether a run has seen every outcome and no wait is over, so that it may pass the point of no return (S6).

    A "cancel" signal may arrive just before the function asks for its pivot. Without this rule, the customer would be
    charged although the cancellation came first.
    """
    return outcome_count == state.outcome_count and not is_wait_due


def missed_outcome(state: FunctionState, suspension: Suspension) -> bool:
    """Whether the saga has an outcome that the run had not seen when it listed its waits (L1).

    An outcome launches a run only if the function is already suspended. So if one arrives while a run is ending, and
    the function were then suspended, nothing might ever launch it again.
    """
    return suspension.outcome_count != state.outcome_count


def pivot_is_open(saga: Saga) -> bool:
    """Whether a saga function's pivot has no outcome. Nothing else may start meanwhile (S6)."""
    state = saga.function
    return state is not None and state.pivot is not None


def is_past_point_of_no_return(saga: Saga) -> bool:
    """Whether a function is past its point of no return for good.

    Its phases are `abort_applies`, `pivot_is_open` and this. A rejected pivot leads back to the first.
    """
    return saga.point_of_no_return_passed and not guards.pivot_is_open(saga)


def permanent_effects(saga: Saga) -> list[StepName]:
    """Return the steps of a function that have taken effect from its point of no return on, and have no compensation.

    A rollback would leave them, so the function must vouch for each (S4). The bank returns a transfer, but the order
    has been shipped meanwhile. That saga must not end `COMPENSATED`.
    """
    steps = (step for step in saga.plan.steps if step.kind in (StepKind.PIVOT, StepKind.RETRIABLE))
    actions = (saga.intent(step.name, Direction.ACTION) for step in steps if step.name != LAUNCH)
    return [action.step for action in actions if action is not None and guards.is_known_to_have_happened(action)]


def may_defer_abort(saga: Saga) -> bool:
    """Whether an abort must be stored, because the open pivot decides whether it is accepted (S10)."""
    state = saga.function
    return state is not None and state.pivot is not None and state.abort_message is None


def pivot_has_not_run(pivot: Intent, was_restored: bool) -> bool:
    """Whether no attempt of an open pivot can take effect (S6). A restore may have lost one that did."""
    return pivot.waiting and not (pivot.unsettled or was_restored)


def may_withdraw(saga: Saga, action: Intent, lookup: Intent | None) -> bool:
    """Whether a cancelled call has no effect, and no attempt on its way (S3). A restore may have lost one that ran."""
    if saga.state is not RUNNING or guards.awaits_client(saga) or lookup is not None or action.child_id:
        return False
    is_resting = action.waiting or action.state is IntentState.PARKED
    return is_resting and (not action.unsettled or saga.plan.by_name[action.step].kind is StepKind.READ_ONLY)


def abort_awaited_pivot(abort_message: str | None) -> bool:
    """Whether a rejected pivot rolls its saga back, before the function can add another step (S10)."""
    return abort_message is not None


def may_outlive_compensation(step: StepPlan, action: Intent) -> bool:
    """Whether a delayed attempt of a tried step could take effect after its function has used a fallback (S3)."""
    return step.needs_proof and (guards.rests_on_assumption(step, action) or action.barrier_missing)


def nothing_has_followed(plan: GrowingPlan, state: FunctionState, action: Intent) -> bool:
    """Whether the history has nothing that may depend on a call's outcome, which may then be taken back (S2)."""
    is_last = 0 < action.outcome_number == state.outcome_count
    return is_last and not state.has_reacted and action.step in plan.names(plan.frontier)


def has_never_run(step: StepPlan, action: Intent) -> bool:
    """Whether a failed call may be retried. After an undo, its participant would only repeat the old success (S3)."""
    if action.state is IntentState.RESOLVED:
        return action.resolution is Resolution.DID_NOT_HAPPEN
    return action.state is IntentState.REJECTED and (step.kind is StepKind.READ_ONLY or not action.unsettled)
