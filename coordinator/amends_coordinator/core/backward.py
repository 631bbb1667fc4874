"""Rolls a saga back by running its compensations in reverse dependency order.

Steps that ran in parallel are compensated in parallel. Under `CONTINUE`, a parked or stalled compensation does not
block older ones, and neither do the compensations that will meet the same outage; under `HALT` they do. No compensation
starts while an action is in flight, or a lookup that is not stalled (S5).
"""

from __future__ import annotations

from collections import Counter
from enum import Enum
from typing import TYPE_CHECKING

from amends_coordinator.core import guards
from amends_coordinator.core.flow import stop_flow
from amends_coordinator.core.forward import deadline_of, retry_due_calls
from amends_coordinator.core.model.answer import Answer
from amends_coordinator.core.model.client import ClientPlan
from amends_coordinator.core.model.effects import CancelCall, Finish
from amends_coordinator.core.model.ids import Instant, declared_name
from amends_coordinator.core.model.states import Direction, IntentState, Outcome, SagaState, StepKind
from amends_coordinator.core.outages import RollbackOutages, Target, is_stalled
from amends_coordinator.core.settle import new_intent, settle_action, settle_lookup, settle_unknown
from amends_coordinator.core.transitions import IntentMove, SagaMove

if TYPE_CHECKING:
    from amends_coordinator.core.draft import Draft
    from amends_coordinator.core.model.ids import StepName
    from amends_coordinator.core.model.plan import StepPlan
    from amends_coordinator.core.model.saga import Failure, Intent

SETTLED = frozenset({IntentState.SUCCEEDED, IntentState.NOTHING_TO_UNDO, IntentState.RESOLVED})
CANCELLED = "cancelled because the saga is rolling back"


class UndoStatus(Enum):
    """The progress of one step's rollback."""

    DONE = "nothing is owed"
    OWED = "the compensation waits for those of dependent steps"
    IN_PROGRESS = "a call is in flight or in backoff"
    STALLED = "an outage has lasted for the call's whole budget, and it is still retried"
    PARKED = "an operator must decide"


def roll_back(draft: Draft, failure: Failure) -> None:
    """Start the rollback. Pending actions are settled or dropped instead of retried."""
    draft.change(failure=draft.saga.failure or failure, point_of_no_return_passed=False)
    draft.move_saga(SagaMove.ROLL_BACK)
    stop_flow(draft)
    for intent in draft.intents:
        if intent.state is IntentState.PENDING:
            _stop_pending(draft, intent)
        elif intent.state is IntentState.PARKED and intent.attempt == 0:
            draft.move(intent, IntentMove.DROP)


def advance_rollback(draft: Draft) -> None:
    """Announce the compensations that are ready, and end the saga if none is left to run."""
    _cancel_after_grace(draft)
    retry_due_calls(draft)
    owed = _undo_client_steps(draft, draft.plan) if isinstance(draft.plan, ClientPlan) else _undo_declared_steps(draft)
    draft.change(compensations_owed=owed)
    if owed == 0:
        draft.change(unproven=draft.saga.unproven or _rests_on_assumption(draft))
        draft.move_saga(SagaMove.EVERYTHING_UNDONE)
        draft.effect(Finish(SagaState.COMPENSATED))
    elif not draft.pending:
        draft.move_saga(SagaMove.BLOCKED)
        draft.effect(Finish(SagaState.COMPENSATION_FAILED))


def _may_compensate(draft: Draft) -> bool:
    """The retries of several stalled lookups can overlap without end, so the rollback does not wait for them."""
    return guards.no_forward_call_in_flight(call for call in draft.pending if not is_stalled(draft.saga, call))


def _undo_declared_steps(draft: Draft) -> int:
    """Announce the compensations that are ready, and return the number of steps left to undo."""
    statuses = undo_statuses(draft)
    if _may_compensate(draft):
        _announce_compensations(draft, statuses)
    return sum(state is not UndoStatus.DONE for state in statuses.values())


def _undo_client_steps(draft: Draft, plan: ClientPlan) -> int:
    """Like `_undo_declared_steps`, but visit only the newest blocking step and those that ran in parallel with it."""
    owed = draft.owed_steps(lambda name: _undo_status(draft, plan.by_name[name]) is not UndoStatus.DONE)
    if not _may_compensate(draft):
        return len(owed)
    halted = guards.parked_blocks_older(plan.failure_policy) and any(
        _undo_status(draft, plan.by_name[letter.step]) is UndoStatus.PARKED
        for letter in draft.dead_letters
        if letter.step is not None
    )
    blocker: StepName | None = None
    outages, stuck = RollbackOutages(draft), dict[Target, int]()  # the position of the newest step stuck at a target
    for name in reversed(owed):
        if blocker is not None:
            if plan.added[name].position < plan.oldest_parallel[blocker]:
                break
            if plan.first_dependent.get(name, len(plan.added)) <= plan.added[blocker].position:
                continue
        step = plan.by_name[name]
        state = _undo_status(draft, step)
        first_dependent = plan.first_dependent.get(name, len(plan.added))
        if stuck and any(first_dependent <= at and outages.may_reach(step, target) for target, at in stuck.items()):
            continue
        if state is UndoStatus.OWED and not (halted and not _passes_halt(draft, step)):
            undo = Direction.COMPENSATION
            draft.announce(new_intent(draft, step, undo), deadline_of(draft, step, undo))
        if blocker is None and not _unblocks_older(draft, state):
            if (target := outages.target_down(step)) is None:
                blocker = name
            else:
                stuck.setdefault(target, plan.added[name].position)
    return len(owed)


def undo_statuses(draft: Draft) -> dict[StepName, UndoStatus]:
    """Return the rollback progress of every step."""
    return {step.name: _undo_status(draft, step) for step in draft.plan.steps}


def grace_end(draft: Draft, intent: Intent) -> Instant | None:
    """Return when to cancel a call that was in flight at the start of the rollback, or None for other calls."""
    failure = draft.saga.failure
    if failure is None or draft.saga.state is not SagaState.COMPENSATING or not intent.in_flight:
        return None
    if intent.direction is Direction.COMPENSATION or intent.by_client:
        return None
    if intent.direction is Direction.LOOKUP and intent.attempt_start_time >= failure.time:
        return None
    # An action may have started after the abort was requested and before the abort was written.
    return Instant(max(failure.time, intent.attempt_start_time) + draft.at.abort_grace_us)


def _undo_status(draft: Draft, step: StepPlan) -> UndoStatus:
    action = draft.intent(step.name, Direction.ACTION)
    if action is None or step.kind is StepKind.READ_ONLY:
        return UndoStatus.DONE
    if action.state is IntentState.PARKED:
        return UndoStatus.PARKED
    lookup = draft.intent(step.name, Direction.LOOKUP)
    for call in (action, lookup):
        if call is not None and call.state is IntentState.PENDING:
            return _pending_status(draft, call)
    if not guards.needs_compensation(action) or step.compensation is None:
        return UndoStatus.DONE
    compensation = draft.intent(step.name, Direction.COMPENSATION)
    if compensation is None:
        return UndoStatus.OWED
    if compensation.state is IntentState.PENDING:
        return _pending_status(draft, compensation)
    return UndoStatus.DONE if compensation.state in SETTLED else UndoStatus.PARKED


def _pending_status(draft: Draft, call: Intent) -> UndoStatus:
    return UndoStatus.STALLED if is_stalled(draft.saga, call) else UndoStatus.IN_PROGRESS


def _stop_pending(draft: Draft, intent: Intent) -> None:
    step = draft.plan.by_name[intent.step]
    if step.kind is StepKind.READ_ONLY:
        if intent.in_flight:
            draft.effect(CancelCall(intent.step, intent.direction))
        draft.move(intent, IntentMove.DROP)
    elif intent.direction is Direction.ACTION and intent.waiting:
        if intent.unsettled:
            settle_unknown(draft, step, intent)
        else:
            draft.move(intent, IntentMove.DROP)


def _cancel_after_grace(draft: Draft) -> None:
    """Cancel calls whose grace period has ended. Their outcome is unknown."""
    for intent in draft.pending:
        end_time = grace_end(draft, intent)
        if end_time is None or end_time > draft.at.now:
            continue
        step = draft.plan.by_name[intent.step]
        answer = Answer(outcome=Outcome.UNKNOWN, message=CANCELLED)
        draft.effect(CancelCall(intent.step, intent.direction))
        closed = draft.close_attempt(intent, answer)
        settle = settle_action if intent.direction is Direction.ACTION else settle_lookup
        settle(draft, step, closed, answer)


def _announce_compensations(draft: Draft, statuses: dict[StepName, UndoStatus]) -> None:
    """Walk the steps in reverse. A step that is not yet compensated blocks the steps it depends on.

    A step whose target is down blocks only steps with the same target, which keep their order when it returns.
    """
    outages = RollbackOutages(draft)
    blocks: dict[StepName, set[Target | None]] = {}  # None blocks every target
    running = Counter(declared_name(name) for name, state in statuses.items() if state is UndoStatus.IN_PROGRESS)
    halted = guards.parked_blocks_older(draft.plan.failure_policy) and UndoStatus.PARKED in statuses.values()
    for step in reversed(draft.plan.steps):
        state = statuses[step.name]
        blocked = blocks[step.name] = {each for name in draft.plan.dependents[step.name] for each in blocks[name]}
        is_blocked = any(target is None or outages.may_reach(step, target) for target in blocked)
        is_ready = state is UndoStatus.OWED and not is_blocked and not (halted and not _passes_halt(draft, step))
        if is_ready and (step.item_of is None or guards.has_free_slot(step.item_of, running[declared_name(step.name)])):
            running[declared_name(step.name)] += 1
            draft.announce(
                new_intent(draft, step, Direction.COMPENSATION), deadline_of(draft, step, Direction.COMPENSATION)
            )
        if not _unblocks_older(draft, state) and not outages.covers_fan_out(step):
            blocked.add(outages.target_down(step))


def _unblocks_older(draft: Draft, state: UndoStatus) -> bool:
    if state is UndoStatus.PARKED:
        return not guards.parked_blocks_older(draft.plan.failure_policy)
    return state in (UndoStatus.DONE, UndoStatus.STALLED)


def _passes_halt(draft: Draft, step: StepPlan) -> bool:
    """Whether a step's branch has begun its rollback, or a parked compensation cannot be retried before this one.

    Terminating a saga parks older compensations before newer ones have run. Each would otherwise wait for the other.
    """
    plan = draft.plan
    if any(draft.intent(name, Direction.COMPENSATION) is not None for name in plan.descendants_of(step.name)):
        return True
    return any(
        letter.step is not None and step.name in plan.descendants_of(letter.step)
        for letter in draft.dead_letters
        if letter.direction is Direction.COMPENSATION and guards.letter_is_open(letter)
    )


def _rests_on_assumption(draft: Draft) -> bool:
    return any(
        intent.direction is Direction.ACTION and guards.rests_on_assumption(draft.plan.by_name[intent.step], intent)
        for intent in draft.intents
    )
