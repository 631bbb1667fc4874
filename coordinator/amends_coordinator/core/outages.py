"""Keeps the outage of one participant from delaying the rest of a saga for more than about one budget (L2).

Two kinds of call have a limit on how long they keep other work waiting: those of a best-effort step, and, under
`CONTINUE`, the compensations and lookups of a rollback. Time in which such a call cannot be sent counts towards it,
unless the call waits for a slot at a participant that replies to others. Calls that have not started would each take a
budget of their own, so they share the outage that earlier ones met.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from amends_coordinator.core import guards
from amends_coordinator.core.budget import stalled, time_left_us, unanswered
from amends_coordinator.core.model.ids import declared_name
from amends_coordinator.core.model.states import ACTION, DeadLetterReason, Direction, IntentState, SagaState

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from amends_coordinator.core.draft import Draft
    from amends_coordinator.core.model.plan import ForEachPlan, StepPlan
    from amends_coordinator.core.model.saga import Intent, Saga

MIN_SILENT_ITEMS = 2
"""One item that hangs says nothing about the others."""

_ANSWERED = frozenset({IntentState.SUCCEEDED, IntentState.NOTHING_TO_UNDO})


class Target(NamedTuple):
    """Where calls go: a participant, and one of its services or methods."""

    participant: str
    name: str


class RollbackOutages:
    """The targets and fan-outs at which a rollback's call went unanswered for a whole budget, while none succeeded."""

    def __init__(self, draft: Draft) -> None:
        self._draft = draft
        self._down: set[Target | str] = set()
        if not guards.stalled_is_skipped(draft.plan.failure_policy):
            return
        began: dict[Target | str, int] = {}
        for call, scope in self._silent_calls():
            began[scope] = max(call.created_time, began.get(scope, call.created_time))
        if not began:
            return
        self._down = set(began)
        for call in draft.intents:
            if call.direction is Direction.COMPENSATION and call.state in _ANSWERED:
                scopes = (declared_name(call.step), *self._targets(draft.plan.by_name[call.step]))
                self._down -= {scope for scope in scopes if scope in began and call.updated_time > began[scope]}

    def covers_fan_out(self, step: StepPlan) -> bool:
        """Whether a step is an item of a fan-out whose compensations are stuck."""
        return step.item_of is not None and declared_name(step.name) in self._down

    def target_down(self, step: StepPlan) -> Target | None:
        """Return the target whose outage a step's compensation will meet, if any."""
        return next((target for target in self._targets(step) if target in self._down), None) if self._down else None

    def may_reach(self, step: StepPlan, target: Target) -> bool:
        """Whether a step's compensation may go to a target. An undo-only step has no participant until it is sent."""
        return any(
            own.name == target.name
            and (own.participant == target.participant or not (own.participant and target.participant))
            for own in self._targets(step)
        )

    def _targets(self, step: StepPlan) -> tuple[Target, ...]:
        """Return the service and the method of a step's compensation."""
        action = self._draft.intent(step.name, ACTION)
        if action is None or step.compensation is None:
            return ()
        participant, method = action.participant or step.participant, step.compensation.method
        return Target(participant, method.partition("/")[0]), Target(participant, method)

    def _silent_calls(self) -> Iterator[tuple[Intent, Target | str]]:
        """A call that cannot be sent speaks for its service. One that hangs speaks only for its method."""
        draft = self._draft
        silent = [call for call in draft.pending if is_stalled(draft.saga, call)]
        for letter in draft.dead_letters:
            if (
                letter.step is not None
                and letter.reason is DeadLetterReason.BUDGET_SPENT
                and letter.closed_time is None
            ):
                call = draft.intent(letter.step, Direction.COMPENSATION)
                if call is not None and call.state is IntentState.PARKED and unanswered(call):
                    silent.append(call)
        for call in silent:
            if call.direction is Direction.COMPENSATION:
                service, method = self._targets(draft.plan.by_name[call.step])
                yield call, declared_name(call.step)
                yield call, method if call.state is IntentState.PARKED else service


def is_stalled(saga: Saga, call: Intent) -> bool:
    """Whether a rollback no longer waits for a pending compensation or lookup."""
    if call.direction is ACTION or not call.unsent_us or not guards.stalled_is_skipped(saga.plan.failure_policy):
        return False
    return stalled(call, saga.plan.by_name[call.step].call(call.direction).retry)


def items_meet_an_outage(for_each: ForEachPlan, items: Sequence[Intent]) -> bool:
    """Whether a best-effort fan-out's items failed without any answer for a whole budget at full concurrency."""
    failed = [item for item in items if item.state is IntentState.FAILED and unanswered(item)]
    if len(failed) < MIN_SILENT_ITEMS:
        return False
    ended = (item for item in items if item.state in (IntentState.SUCCEEDED, IntentState.FAILED))
    answers = [item for item in ended if item.state is IntentState.SUCCEEDED or (item.attempt and not unanswered(item))]
    answered_time = max((item.updated_time for item in answers), default=None)
    budget_us = for_each.item.action.retry.total_timeout_us
    since = (item for item in failed if answered_time is None or item.updated_time > answered_time)
    silent_us = sum(min(budget_us, item.spent_us + item.unsent_us) for item in since)
    return silent_us >= max(MIN_SILENT_ITEMS, for_each.concurrency) * budget_us


def patience_us(saga: Saga, call: Intent) -> int | None:
    """Return how much longer other work waits for a pending call, or None if there is no such limit."""
    step = saga.plan.by_name[call.step]
    if not step.best_effort:
        rolls_back = saga.state is SagaState.COMPENSATING and guards.stalled_is_skipped(saga.plan.failure_policy)
        if not rolls_back or call.direction is ACTION or is_stalled(saga, call):
            return None
    return max(0, time_left_us(call, step.call(call.direction).retry))


def waits_only_for_calls(saga: Saga) -> bool:
    """Whether a saga can wait in a participant's queue, because it has nothing to decide until a call is answered.

    Any other saga may have to be loaded when it is due, even if it cannot call. The saga's own timeout needs no such
    care, because the ledger lets it bypass the queues.
    """
    if not saga.begun:
        return not saga.plan.starts_with_timer
    if saga.state is SagaState.COMPENSATING:
        return not _delays_older_steps(saga)
    if saga.client is None and not saga.plan.has_timers:
        return True
    return not (_has_running_timeout(saga) or any(saga.plan.by_name[call.step].best_effort for call in saga.pending))


def waits_while_participant_replies(saga: Saga) -> bool:
    """Whether only an outage lets a saga move on without an answer, so it can queue until there is one."""
    return saga.begun and not _has_running_timeout(saga)


def _has_running_timeout(saga: Saga) -> bool:
    """Whether a saga waits for an effect or for a signal with a timeout."""
    if saga.client is not None:
        return any(call.by_client for call in saga.pending)
    return any(intent.state is IntentState.WAITING and intent.next_attempt_time is not None for intent in saga.intents)


def _delays_older_steps(saga: Saga) -> bool:
    pending = list(saga.pending)
    if any(call.by_client for call in pending):
        return True  # an effect has a timeout
    if saga.compensations_owed <= len(pending) or all(patience_us(saga, call) is None for call in pending):
        return False
    if not saga.plan.fan_outs:
        return True
    started = {declared_name(call.step) for call in saga.intents if call.direction is Direction.COMPENSATION}
    owed = (call for call in saga.intents if call.direction is ACTION and declared_name(call.step) not in started)
    return any(guards.needs_compensation(call) and saga.plan.by_name[call.step].compensation for call in owed)
