"""Queries about the queues of locks. `write.locks` explains the tables."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace
from sqlalchemy import BigInteger, Text, and_, bindparam, case, false, func, literal, select, true

from amends_coordinator.core import guards
from amends_coordinator.core.model.ids import Instant, SagaId
from amends_coordinator.core.model.locks import DIGEST_LENGTH, Blocker
from amends_coordinator.core.model.states import SagaState
from amends_coordinator.ledger.sql.decode import is_valid_time
from amends_coordinator.ledger.sql.membership import SLICE
from amends_coordinator.ledger.sql.schema import lock_check, saga, saga_lock
from amends_coordinator.ports.ledger import StoredSaga

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import ColumnCollection, ColumnElement, Connection

    from amends_coordinator.ports.ledger import UnreadableSagaError

UNNUMBERED = 10**15
"""Above every position in a queue."""


def is_waiter(row: ColumnCollection[str, Any]) -> ColumnElement[bool]:
    """`guards.awaits_locks`, for a saga that is known to have locks."""
    return and_(row.lock_time.is_(None), row.state == SagaState.RUNNING.value)


def awaits_locks(row: ColumnCollection[str, Any]) -> ColumnElement[bool]:
    """`guards.awaits_locks`, for any saga."""
    own_lock = select(saga_lock.c.lock_id).where(saga_lock.c.saga_id == row.id).limit(1)
    return and_(is_waiter(row), own_lock.correlate_except(saga_lock).scalar_subquery().is_not(None))


def is_in_queue(row: ColumnCollection[str, Any]) -> ColumnElement[bool]:
    """Whether a row of `amends_lock` still counts. Unlike EXISTS, this never becomes a join."""
    has_left = select(lock_check.c.saga_id).where(lock_check.c.saga_id == row.saga_id, ~lock_check.c.is_waiting)
    return has_left.correlate_except(lock_check).scalar_subquery().is_(None)


def listed_position(row: ColumnCollection[str, Any]) -> ColumnElement[int]:
    """Return the position of a row of `amends_lock`. One that has none yet comes last."""
    return func.coalesce(row.position, literal(UNNUMBERED, BigInteger()))


def check_time(row: ColumnCollection[str, Any]) -> ColumnElement[Instant]:
    """Return the time by which a pass orders a row of `amends_lock` that has no position yet."""
    time = select(lock_check.c.created_time).where(lock_check.c.saga_id == row.saga_id, lock_check.c.is_waiting)
    return time.correlate_except(lock_check).scalar_subquery()


_OWN = saga_lock.c
_OTHER = saga_lock.alias("other").c
_IDS = bindparam("ids", type_=Text(), expanding=True)

_FIRST = (
    select(_OTHER.saga_id)
    .where(_OTHER.lock_id == _OWN.lock_id, _OTHER.position.is_not(None), is_in_queue(_OTHER))
    .order_by(_OTHER.position)
    .limit(1)
    .scalar_subquery()
)
_FIRSTS = select(_OWN.saga_id, _OWN.lock_id, _FIRST.label("first_id")).where(_OWN.saga_id.in_(_IDS)).subquery().c
_IS_HOLDER = select(case((saga.c.lock_time.is_(None), false()), else_=true())).where(saga.c.id == _FIRSTS.first_id)
_BLOCKERS = select(_FIRSTS.saga_id, _FIRSTS.lock_id, _FIRSTS.first_id, _IS_HOLDER.scalar_subquery())

_IS_BEHIND = and_(_OTHER.lock_id == _OWN.lock_id, listed_position(_OTHER) > _OWN.position)
_WAITER_COUNTS = (
    select(_OWN.saga_id, func.count(_OTHER.saga_id.distinct()))
    .where(_OWN.saga_id.in_(_IDS), _IS_BEHIND, is_in_queue(_OWN), is_in_queue(_OTHER))
    .group_by(_OWN.saga_id)
)


def add_queue_facts(connection: Connection, found: dict[SagaId, StoredSaga | UnreadableSagaError]) -> None:
    """Fill in `Saga.blockers` and `StoredSaga.lock_waiter_count`. A holder that just runs costs no query."""
    locking = {
        saga_id: stored
        for saga_id, stored in found.items()
        if isinstance(stored, StoredSaga) and stored.saga.plan.lock_names
    }
    if not locking:
        return
    waiters = [saga_id for saga_id, stored in locking.items() if guards.awaits_locks(stored.saga)]
    blockers = _blockers(connection, waiters)
    needing_attention = [saga_id for saga_id, stored in locking.items() if stored.saga.attention_required]
    counts = waiter_counts(connection, needing_attention)
    for saga_id in blockers.keys() | counts.keys():
        stored = locking[saga_id]
        with_blockers = replace(stored.saga, blockers=tuple(sorted(blockers.get(saga_id, ()))))
        found[saga_id] = replace(stored, saga=with_blockers, lock_waiter_count=counts.get(saga_id, 0))


def _blockers(connection: Connection, waiters: Sequence[SagaId]) -> dict[SagaId, list[Blocker]]:
    blockers = defaultdict[SagaId, list[Blocker]](list)
    for start in range(0, len(waiters), SLICE):
        rows = connection.execute(_BLOCKERS, {"ids": waiters[start : start + SLICE]})
        for saga_id, lock_id, first_id, is_holder in rows:
            if first_id not in (None, saga_id):
                blockers[saga_id].append(Blocker(lock_id, first_id, is_holder=bool(is_holder)))
    return blockers


def waiter_counts(connection: Connection, saga_ids: Sequence[SagaId]) -> dict[SagaId, int]:
    """Count the sagas that are behind each of these in the queues of its locks. Zeros are omitted."""
    counts: dict[SagaId, int] = {}
    for start in range(0, len(saga_ids), SLICE):
        rows = connection.execute(_WAITER_COUNTS, {"ids": saga_ids[start : start + SLICE]})
        counts.update((SagaId(saga_id), count) for saga_id, count in rows)
    return counts


def oldest_wait_times(connection: Connection) -> dict[str, Instant]:
    """Implement `Measures.oldest_lock_wait_times`. Each row looks up its saga, so that no other saga is read."""
    is_valid = is_valid_time(saga.c.created_time, connection.dialect.name)
    wait_time = select(saga.c.created_time).where(saga.c.id == _OWN.saga_id, is_waiter(saga.c), is_valid)
    name = func.substr(_OWN.lock_id, 1, func.length(_OWN.lock_id) - (DIGEST_LENGTH + 1))
    waits = select(name.label("name"), wait_time.scalar_subquery().label("time")).subquery().c
    rows = connection.execute(select(waits.name, func.min(waits.time)).group_by(waits.name))
    return {name: time for name, time in rows if time is not None}
