"""Keeps the outage of one participant from delaying the rest of a saga for more than about one budget (L2).

Two kinds of call have a limit on how long they keep other work waiting: those of a best-effort or tried step, and,
under `CONTINUE`, the compensations and lookups of a rollback. Time in which such a call cannot be sent counts towards
it, unless the call waits for a slot at a participant that replies to others. Calls that have not started would each
take a budget of their own, so they share the outage that earlier ones met.

In a best-effort fan-out, that happens once `concurrency` items in a row, and at least two, have spent their budgets
without any answer. The items that have not started then fail too.

Once a compensation has spent its budget, the rollback also stops waiting for the other items of its fan-out, and for
the other compensations at the same service, or only those at the same method if the calls hang. These keep their order
among themselves. Once one of them succeeds, the rollback waits for them again.
"""

from operator import itemgetter

from amends_coordinator.core import guards
from amends_coordinator.core.index.outages import Scope, Target, Targets, is_stalled
from amends_coordinator.core.index.progress import ItemProgress, Timer
from amends_coordinator.core.index.rollback import Calls
from amends_coordinator.core.index.view import SagaView
from amends_coordinator.core.model.growing_saga import LAUNCH
from amends_coordinator.core.model.ids import StepName
from amends_coordinator.core.model.plan import ForEachPlan
from amends_coordinator.core.model.saga import IndexedIntents, Intent, Saga
from amends_coordinator.core.model.states import ACTION, SagaState
from amends_coordinator.core.model.step_sets import without

MIN_SILENT_ITEMS = 2
"""One item that hangs says nothing about the others."""

_TIMEOUTS = frozenset({Timer.EFFECT, Timer.SIGNAL})
_NEED_NO_ANSWER = _TIMEOUTS | {Timer.BEST_EFFORT}
_service_of_route = itemgetter(1)


class RollbackOutages:
    """The targets and fan-outs at which a rollback's call went unanswered for a whole budget, while none succeeded."""

    def __init__(self, view: SagaView) -> None:
        self.down: set[Scope] = set()
        if view.rollback.steps.stuck and guards.stalled_is_skipped(view.plan.failure_policy):
            index = view.outages
            for scope, silent_calls in index.silent.lists.items():
                began_time, _ = silent_calls[-1]  # of the newest one
                answered_time = index.answered_times.get(scope)
                if answered_time is None or answered_time <= began_time:
                    self.down.add(scope)

    def covers_fan_out(self, name: StepName) -> bool:
        """Whether the compensations of a fan-out's items are stuck."""
        return name in self.down

    def target_down(self, targets: Targets) -> Target | None:
        """Return the target whose outage a compensation will meet, if any."""
        return next((target for target in targets if target in self.down), None)


def may_reach(targets: Targets, target: Target) -> bool:
    """Whether a compensation may go to a target. An undo-only step has no participant until it is sent."""
    for candidate in targets:
        is_either_unknown = not candidate.participant or not target.participant
        if candidate.name == target.name and (candidate.participant == target.participant or is_either_unknown):
            return True
    return False


def items_meet_an_outage(for_each: ForEachPlan, items: ItemProgress) -> bool:
    """Whether a best-effort fan-out's items failed without any answer for a whole budget at full concurrency."""
    item_count = max(MIN_SILENT_ITEMS, for_each.concurrency)
    budget_us = for_each.item.action.retry.total_timeout_us
    return items.silent_us >= item_count * budget_us


def max_queue_wait_us(saga: Saga, call: Intent) -> int | None:
    """Return how much longer other work waits for a pending call, or None if there is no such limit."""
    step = saga.plan.by_name[call.step]
    if not guards.ends_in_outage(step, call):
        if call.direction is ACTION or saga.state is not SagaState.COMPENSATING:
            return None
        if not guards.stalled_is_skipped(saga.plan.failure_policy) or is_stalled(saga.plan, call):
            return None
    return max(0, call.time_left_us(step.call(call.direction).retry))


def waits_only_for_calls(saga: Saga) -> bool:
    """Whether a saga can wait for a slot in the ledger, because it has nothing to decide until a call is answered.

    Any other saga may have to be loaded when it is due, even if it cannot call. The saga's own timeout needs no such
    care, because the ledger lets it bypass the queues.
    """
    if saga.state is SagaState.COMPENSATING:
        return not _delays_older_steps(saga)
    if not saga.plan.has_timers:
        return saga.session is None or not _has_pending_effect(saga.intents)
    return _NEED_NO_ANSWER.isdisjoint(_running_timers(saga))


def waits_while_participant_replies(saga: Saga) -> bool:
    """Whether only an outage lets a saga move on without an answer, so it can queue until there is one."""
    return _TIMEOUTS.isdisjoint(_running_timers(saga))


def _running_timers(saga: Saga) -> set[Timer]:
    """Return the kinds of timer that may fire. No wait of a function ends while its next run waits for a slot."""
    timers = set(SagaView(saga).index.timers.lists)
    if saga.function is not None and not guards.has_listed_waits(saga, saga.function, saga.intent(LAUNCH, ACTION)):
        timers.discard(Timer.SIGNAL)
    return timers


def _has_pending_effect(intents: IndexedIntents) -> bool:
    return not all(map(_service_of_route, intents.pending.values()))  # an effect has no service


def _delays_older_steps(saga: Saga) -> bool:
    """Whether a rollback waits for a call with a time limit, after which it must move on without an answer."""
    intents = saga.intents
    if _has_pending_effect(intents):
        return True  # an effect has a timeout

    # `compensations_owed` includes those in progress, so a surplus means that some are not being called.
    if not 0 < len(intents.pending) < saga.compensations_owed:
        return False
    # With a fan-out, the surplus may be only items that wait for its concurrency limit, so the index must decide.
    if not saga.plan.fan_outs:
        last_key = next(reversed(intents.pending))
        if max_queue_wait_us(saga, intents.by_key[last_key]) is not None:
            return True  # the usual case needs no index

    view = SagaView(saga)
    rollback = view.rollback
    is_awaited = Calls.AWAITED in rollback.calls.lists and guards.stalled_is_skipped(saga.plan.failure_policy)
    if not is_awaited and Timer.BEST_EFFORT not in view.index.timers.lists:
        return False

    # A fan-out has begun once any item has a compensation, so its remaining items do not count as older steps.
    not_begun = without(rollback.steps.undoable, rollback.steps.begun)
    return not saga.plan.fan_outs or bool(not_begun)
