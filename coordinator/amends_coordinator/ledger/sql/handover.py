"""Releases the sagas of a node that stops or was fenced.

Only an interrupted saga is written: it loses its owner and becomes due. An unloaded saga keeps its row and due time.
It counts as unowned once its node is marked as released, and so does a saga that is paused after a restore.

A release reads the node's sagas in pages, newest first. Each page has its own transaction and is idempotent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from sqlalchemy import and_, bindparam, case, exists, false, func, or_, select, text, true, tuple_, update

from amends_coordinator.core.model.states import IntentState, SagaState
from amends_coordinator.ledger.sql.membership import IS_IN_FLIGHT, SLICE, lock_sagas
from amends_coordinator.ledger.sql.schema import PAUSED_TIME, UNFINISHED, intent, node, saga
from amends_coordinator.ports.ledger.waiting import CRASH_QUEUES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from sqlalchemy import Connection, Row

_GROUPS = {
    **{state: saga.c.state == state.value for state in SagaState if not state.ended},
    **{state: and_(saga.c.state == state.value, text(UNFINISHED)) for state in SagaState if state.ended},
}
"""The sagas with work left. An index returns each group in the order of creation."""

_IS_UNDECIDED = func.substr(saga.c.written_by, 1, func.length(saga.c.owner) + 1) != saga.c.owner + ":"
"""The owner claimed the saga and wrote no decision. Loading or deciding it may have crashed the node."""

_HAS_INTERRUPTED_INTENT = exists().where(
    intent.c.saga_id == saga.c.id,
    or_(intent.c.state == IntentState.PENDING.value, intent.c.state == IntentState.WAITING.value),
    # A timer that was set after the saga's last write shows that the clock went back. See `core.future_times`.
    or_(IS_IN_FLIGHT, intent.c.updated_time > saga.c.updated_time),
)
_IS_INTERRUPTED = case((or_(_IS_UNDECIDED, _HAS_INTERRUPTED_INTENT), true()), else_=false())

_RELEASED = {"owner": None, "goes_first": True, "due_time": saga.c.updated_time, "version": saga.c.version + 1}
"""A released saga is due as of its last write, so the oldest are claimed first."""

_CRASHES = case((saga.c.progress_time == saga.c.crash_progress_time, saga.c.crash_count + 1), else_=1)
_CRASHED = {
    "crash_count": _CRASHES,
    "crash_progress_time": saga.c.progress_time,
    "waits_for": case(*((count <= _CRASHES, to.name) for count, to in CRASH_QUEUES.items()), else_=saga.c.waits_for),
}


class Release(NamedTuple):
    """A release in progress.

    Attributes:
        last_ids: The last saga read in each group that has more pages, or "" before its first page.
        skipped: Whether an interrupted saga was locked. Its node stays unreleased until a later release.
    """

    owners: Sequence[str]
    crashed: bool
    last_ids: Mapping[SagaState, str] = dict.fromkeys(_GROUPS, "")
    skipped: bool = False


def of_fenced_nodes(connection: Connection) -> Release | None:
    """Return the release of the nodes that were fenced and may still own sagas, if there are any."""
    owners = connection.execute(select(node.c.node_id).where(node.c.fenced, ~node.c.released)).scalars().all()
    return Release(owners, crashed=True) if owners else None


def release_page(connection: Connection, release: Release) -> Release | None:
    """Release a page of each group, and return what is left. The last page fences the nodes."""
    pages = {state: _page(connection, release.owners, state, last) for state, last in release.last_ids.items()}
    interrupted = [saga_id for page in pages.values() for saga_id, is_interrupted in page if is_interrupted]
    ids = lock_sagas(connection, saga.c.id.in_(interrupted), saga.c.owner.in_(release.owners)) if interrupted else ()
    if ids:
        changes = {**_RELEASED, **(_CRASHED if release.crashed else {})}
        # SQLite copies each row that a statement changes, input included, so each saga gets its own statement.
        change = update(saga).where(saga.c.id == bindparam("row_id")).values(changes)
        connection.execute(change, [{"row_id": saga_id} for saga_id in ids])
    skipped = release.skipped or len(ids) < len(interrupted)
    if last_ids := {state: page[-1][0] for state, page in pages.items() if len(page) == SLICE}:
        return release._replace(last_ids=last_ids, skipped=skipped)
    rows = select(node.c.node_id).where(node.c.node_id.in_(release.owners), ~node.c.released)
    done = update(node).where(node.c.node_id.in_(rows.with_for_update(skip_locked=True)))
    connection.execute(done.values(fenced=True, released=not skipped, slots="{}"))
    return None


def _page(connection: Connection, owners: Sequence[str], state: SagaState, last_id: str) -> Sequence[Row[str, bool]]:
    """Return each saga's id and whether it was interrupted. No time is fetched, because it may be corrupt."""
    page = select(saga.c.id, _IS_INTERRUPTED).where(_GROUPS[state], saga.c.owner.in_(owners), PAUSED_TIME.is_(None))
    if last_id:
        last = saga.alias("last")
        created_time = select(last.c.created_time).where(last.c.id == last_id).scalar_subquery()
        page = page.where(tuple_(saga.c.created_time, saga.c.id) < tuple_(created_time, last_id))
    return connection.execute(page.order_by(saga.c.created_time.desc(), saga.c.id.desc()).limit(SLICE)).all()
