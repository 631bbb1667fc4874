"""Runs a saga's steps, and its `on_compensated` steps, in dependency order."""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends_coordinator.core import guards
from amends_coordinator.core.future_times import key_age_is_unknown
from amends_coordinator.core.model.client import ClientPlan
from amends_coordinator.core.model.effects import Finish
from amends_coordinator.core.model.ids import Instant
from amends_coordinator.core.model.states import (
    ACTION,
    RUNNING,
    Direction,
    IntentState,
    Resolution,
    SagaState,
    StepKind,
)
from amends_coordinator.core.settle import new_intent
from amends_coordinator.core.transitions import SagaMove

if TYPE_CHECKING:
    from amends_coordinator.core.draft import Draft
    from amends_coordinator.core.model.plan import Plan, StepPlan
    from amends_coordinator.core.model.saga import Intent

_IRREVERSIBLE = frozenset({StepKind.PIVOT, StepKind.RETRIABLE})
"""Announcing a step of these kinds passes the point of no return."""


def advance_forward(draft: Draft) -> None:
    """Announce the steps that are ready, and commit when all are done."""
    retry_due_calls(draft)
    if draft.saga.client is not None and not draft.saga.client.committing:
        return
    if _start_ready_steps(
        draft, draft.plan.commit_steps if isinstance(draft.plan, ClientPlan) else draft.saga.plan.steps
    ):
        draft.change(point_of_no_return_passed=True)
        draft.move_saga(SagaMove.EVERY_STEP_DONE)
        draft.effect(Finish(SagaState.COMMITTED))


def advance_on_compensated(draft: Draft) -> None:
    """Announce the `on_compensated` steps. Their outcome does not change the saga's state."""
    retry_due_calls(draft)
    _start_ready_steps(draft, draft.plan.on_compensated)


def retry_due_calls(draft: Draft) -> None:
    """Announce the next attempt of every call whose backoff has ended."""
    for intent in draft.pending:
        if not _is_due(intent, draft) or waits_for_calls(draft, intent):
            continue
        step = draft.plan.by_name[intent.step]
        if guards.may_double(step, intent, draft.at.static_participants) or key_age_is_unknown(
            step, intent, draft.at.now
        ):
            draft.change(unproven=True)
        draft.announce(intent, deadline_of(draft, step, intent.direction))


def waits_for_calls(draft: Draft, intent: Intent) -> bool:
    """Whether a retried compensation's first attempt must wait for actions or lookups that are due or in flight."""
    if intent.direction is not Direction.COMPENSATION or intent.attempt > 0 or not intent.waiting:
        return False
    is_due = any(
        other.waiting and other.direction is not Direction.COMPENSATION and _is_due(other, draft)
        for other in draft.intents
    )
    return is_due or not guards.no_forward_call_in_flight(draft.intents)


def _is_due(intent: Intent, draft: Draft) -> bool:
    return intent.next_attempt_time is not None and intent.next_attempt_time <= draft.at.now


def deadline_of(draft: Draft, step: StepPlan, direction: Direction) -> Instant:
    """Return a new attempt's deadline. Before the point of no return, the saga's deadline caps an action's."""
    deadline = Instant(draft.at.now + step.call(direction).timeout_us)
    if direction is ACTION and guards.abort_applies(draft.saga):
        return min(deadline, draft.saga.deadline_time)
    return deadline


def is_done(plan: Plan, action: Intent) -> bool:
    """Whether later steps may start: the action succeeded or was bypassed, or an operator confirmed or waived it."""
    if action.state is IntentState.SUCCEEDED or action.bypassed:
        return True
    is_settled = action.resolution is Resolution.HAPPENED or action.step in plan.forward_only
    return action.state is IntentState.RESOLVED and is_settled


def _start_ready_steps(draft: Draft, steps: tuple[StepPlan, ...]) -> bool:
    """Announce each step whose predecessors are done, and return whether all steps are done."""
    done = {action.step for action in draft.actions if is_done(draft.plan, action)}
    is_all_done = True
    for step in steps:
        if step.name not in done:
            is_all_done = False
            if done.issuperset(step.after) and draft.intent(step.name, ACTION) is None:
                _start_step(draft, step)
    return is_all_done


def pass_point_of_no_return(draft: Draft, step: StepPlan) -> None:
    """Set the point of no return if the saga has reached a step that cannot be undone."""
    if step.kind in _IRREVERSIBLE and draft.saga.state is RUNNING:
        draft.change(point_of_no_return_passed=True)


def _start_step(draft: Draft, step: StepPlan) -> None:
    pass_point_of_no_return(draft, step)
    draft.announce(new_intent(draft, step, ACTION), deadline_of(draft, step, ACTION))
