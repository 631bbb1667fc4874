"""The guards that keep a step from starting: a sleep, the limit of a fan-out, and the saga's locks."""

from collections.abc import Iterable

from amends_coordinator.core.model.ids import Instant, SagaId
from amends_coordinator.core.model.plan import ForEachPlan
from amends_coordinator.core.model.saga import Saga
from amends_coordinator.core.model.states import RUNNING


def sleep_has_ended(end_time: Instant, now: Instant) -> bool:
    """Whether a sleep is over. No event but the passing of its time ends it."""
    return end_time <= now


def has_free_slot(for_each: ForEachPlan, running: int) -> bool:
    """Whether a fan-out may start another item's action or compensation (L2)."""
    return running < for_each.concurrency


def awaits_locks(saga: Saga) -> bool:
    """Whether a saga must not start a step, because it does not have its locks yet (S14)."""
    return saga.lock_time is None and bool(saga.plan.lock_names) and saga.state is RUNNING


def has_left_queues(saga: Saga) -> bool:
    """Whether a saga neither has nor awaits its locks any more. A rollback keeps those that it has (S14)."""
    return saga.state.ended or (saga.lock_time is None and saga.state is not RUNNING)


def may_grant_locks(saga_id: SagaId, first_in_queues: Iterable[SagaId]) -> bool:
    """Whether a saga is first in the queue of each of its locks (S14)."""
    return all(first == saga_id for first in first_in_queues)
