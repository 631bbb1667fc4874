"""Finds one page of sagas with bounded work, for any filter and ledger size.

1. Choose a plan. Each indexed filter offers a query plan (see `index_scans`). A plan that covers every condition is
   used at once. Otherwise each plan is probed up to `PROBE` rows ahead, and the sparsest wins. It starts at the newest
   position that all plans reach, so a label used only last month is not sought in this month's sagas.
2. Scan. Rows are read in slices, tested against the remaining conditions and merged. After a slice without matches, the
   scan skips to the next position that all plans reach.
3. Stop early. A page visits at most `MAX_VISITS` rows, plus one slice per scan. It may then be short, and the next page
   resumes there. This happens only when each filter matches many sagas but together they match few.

A saga's parent has no index. The children of one saga are found by the prefix of their ids and sorted, so their cost
depends on the size of the family. Sagas without a parent are found by skipping the others. The queue of a lock is
sorted too, so its cost depends on its length, and that of a bare name on the length of all its queues.
"""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from sqlalchemy import Connection

from amends_coordinator.core.model.ids import Instant, SagaId
from amends_coordinator.core.model.locks import LockId, name_of
from amends_coordinator.ledger.sql.decode import NO_TIME_CHECK
from amends_coordinator.ledger.sql.read import index_scans, list_statements
from amends_coordinator.ledger.sql.read.index_scans import Condition, IndexScan, QueryPlan
from amends_coordinator.ledger.sql.read.locks import UNNUMBERED
from amends_coordinator.ports.ledger.filters import Position, SagaFilter

PROBE = 1_000
"""A plan with fewer rows than this counts as cheap."""

MAX_IN_WINDOW = 10_000
"""The maximum number of rows sorted for a filter on update time."""

SHORT_SLICE = 20
"""The minimum slice of a scan whose rows all match. It is small because other scans may fill the page."""

FIRST_SLICE = 250
MAX_VISITS = 8_000

_BARE_QUEUE_OFFSET = 10**17
"""Above `UNNUMBERED` plus any creation time, and low enough for a page token."""


class Found(NamedTuple):
    """The positions of a page's sagas, and the cursor of the next page (None on the last)."""

    positions: list[Position]
    next: Position | None


class _Hit(NamedTuple):
    """A matching saga or, if not `wanted`, the position at which a scan used up the page's budget."""

    position: Position
    wanted: bool


class _Bounds(NamedTuple):
    """A range of a scan, from below a position down to an instant. None leaves that end open."""

    below: Position | None
    since: Instant | None

    @property
    def values(self) -> dict[str, object]:
        parameters: dict[str, object] = {} if self.since is None else {"since": self.since}
        if self.below is not None:
            parameters["below_time"], parameters["below_id"] = self.below
        return parameters

    def skip_to(self, position: Position) -> _Bounds:
        """Return the range that starts at an older position."""
        created_time, _ = position
        start = (Instant(created_time + 1), SagaId(""))
        return _Bounds(start if self.below is None else min(self.below, start), self.since)


def find(
    connection: Connection, wanted: SagaFilter, *, limit: int, before: Position | None, time_check: str = NO_TIME_CHECK
) -> Found:
    """Find the sagas of one page. See `skipping_corrupt_times` for `time_check`."""
    if wanted.lock_id is not None:
        return _find_in_queue(connection, wanted, wanted.lock_id, limit=limit, after=before)
    latest = wanted.latest_created_time
    everything = _Bounds(before, wanted.created.earliest)
    bounds = everything if latest is None else everything.skip_to((latest, SagaId("")))
    if not wanted.possible_states:
        return Found([], None)
    return _PageSearch(connection, wanted, limit, time_check).page(bounds)


def _find_in_queue(
    connection: Connection, wanted: SagaFilter, lock_id: LockId, *, limit: int, after: Position | None
) -> Found:
    """List the lock's own queue. For a bare name, continue with the sagas of its other values.

    A cursor has a saga's position or, if it has none yet, an offset plus its creation time. A pass may number the
    remaining sagas before the next page. It does so in the order of those times. The sagas of other values have no
    common positions, so their cursors always have a time. The offset tells which part of the list a cursor is in.
    """
    conditions = index_scans.conditions(wanted).values()
    shapes = tuple(condition.shape for condition in conditions)
    created = index_scans.creation_range(wanted)

    def read(cursor: Position | None, offset: int, *, of_other_values: bool) -> Iterable[Position]:
        values = {
            **_values_of(conditions),
            **created,
            "lock_id": lock_id,
            "lock_name": name_of(lock_id),
            "after_position": -1,
            "after_time": created["created_earliest"],
            "after_id": "",
            "size": limit + 1,
        }
        if cursor is not None:
            after_place, after_id = cursor
            if after_place >= offset:
                values |= {"after_time": after_place - offset, "after_id": after_id}
            else:
                values["after_position"] = after_place

        statement = list_statements.queue_rows(shapes, of_other_values=of_other_values)
        for position, check_time, saga_id in connection.execute(statement, values):
            place = offset + check_time if position is None else position
            yield Instant(place), saga_id

    if not wanted.any_lock_value:
        rows = list(read(after, UNNUMBERED, of_other_values=False))
    elif after is not None and UNNUMBERED <= after[0] < _BARE_QUEUE_OFFSET:
        rows = list(read(after, UNNUMBERED, of_other_values=True))
    else:
        rows = list(read(after, _BARE_QUEUE_OFFSET, of_other_values=False))
        if len(rows) <= limit:
            rows += read(None, UNNUMBERED, of_other_values=True)

    next_position = rows[limit - 1] if len(rows) > limit else None
    return Found(rows[:limit], next_position)


def _values_of(conditions: Iterable[Condition]) -> dict[str, object]:
    return {name: value for condition in conditions for name, value in condition.values.items()}


class _PageSearch:
    """The search for one page."""

    def __init__(self, connection: Connection, wanted: SagaFilter, limit: int, time_check: str) -> None:
        self._connection = connection
        self._wanted = wanted
        self._limit = limit
        self._time_check = time_check
        self._conditions = index_scans.conditions(wanted)
        self._visits_left = MAX_VISITS

    def page(self, bounds: _Bounds) -> Found:
        plans = index_scans.plans(self._wanted)
        if "updated" in self._conditions and self._wanted.parent_id is None and self._is_window_narrow():
            plans.append(index_scans.window_plan(self._wanted))

        plan = plans[0] if len(plans) == 1 else self._complete(plans, bounds)
        if plan is None:
            start = self._start(plans, bounds)
            if start is None:
                return Found([], None)
            bounds = bounds.skip_to(start)
            plan = min(plans, key=lambda candidate: self._cost(candidate, bounds, start))

        others = [other for other in plans if other is not plan]
        twice_the_share = 2 * self._limit // len(plan.scans)
        size = min(self._limit + 1, max(SHORT_SLICE, twice_the_share))
        return self._merged([self._hits(scan, bounds, size, others) for scan in plan.scans])

    def _complete(self, plans: Sequence[QueryPlan], bounds: _Bounds) -> QueryPlan | None:
        """Return a plan that covers every condition, which makes probing unnecessary.

        A scan that does not cover them is dropped if it is empty, as the scan of input-chosen participants usually is.
        """
        for plan in plans:
            if plan.is_window:
                continue
            incomplete = [scan for scan in plan.scans if self._remaining(scan)]
            if not incomplete:
                return plan
            if len(incomplete) == 1 and len(plan.scans) > 1 and self._row(incomplete[0], bounds, 0) is None:
                return index_scans.QueryPlan(tuple(scan for scan in plan.scans if scan is not incomplete[0]))
        return None

    def _remaining(self, scan: IndexScan) -> list[Condition]:
        """Return the conditions that a scan does not cover."""
        return [condition for name, condition in self._conditions.items() if name not in scan.covers]

    def _merged(self, hits: Sequence[Iterator[_Hit]]) -> Found:
        positions: list[Position] = []
        for hit in heapq.merge(*hits, key=lambda hit: hit.position, reverse=True):
            if not hit.wanted:
                return Found(positions, hit.position)
            if positions and positions[-1] == hit.position:
                continue  # Two scans returned this saga.
            if len(positions) == self._limit:
                return Found(positions, positions[-1])
            positions.append(hit.position)
        return Found(positions, None)

    def _is_window_narrow(self) -> bool:
        """Return whether the sagas updated in the requested time range are few enough to sort."""
        values = {**index_scans.window(self._wanted), "most": MAX_IN_WINDOW + 1}
        count: int = self._connection.execute(list_statements.written_count(), values).scalar_one()
        return count <= MAX_IN_WINDOW

    def _start(self, plans: Sequence[QueryPlan], bounds: _Bounds) -> Position | None:
        """Return the newest position that all plans reach, or None if one of them is empty."""
        start: Position | None = None
        for plan in plans:
            first_rows = (self._row(scan, bounds, 0) for scan in plan.scans)
            tops = [top for top in first_rows if top is not None]
            if not tops:
                return None
            start = max(tops) if start is None else min(start, max(tops))
        return start

    def _cost(self, plan: QueryPlan, bounds: _Bounds, start: Position) -> tuple[int, int]:
        """Rank short plans first, then plans that need a sort, then the others from sparse to dense."""
        ends = [self._row(scan, bounds, PROBE - 1) for scan in plan.scans]
        start_time, _ = start
        spans = [start_time - end_time for end_time, _ in filter(None, ends)]
        if not spans:
            return (0, 0)
        return (1, 0) if plan.is_window else (2, -min(spans))

    def _row(self, scan: IndexScan, bounds: _Bounds, number: int) -> Position | None:
        positions = self._rows(scan, bounds, size=1, skipped=number)
        return positions[0] if positions else None

    def _rows(self, scan: IndexScan, bounds: _Bounds, *, size: int, skipped: int = 0) -> list[Position]:
        statement = list_statements.rows(
            scan.index,
            is_below=bounds.below is not None,
            is_since=bounds.since is not None,
            time_check=self._time_check,
        )
        values = {**scan.values, **bounds.values, "size": size, "skipped": skipped}
        return [(created_time, saga_id) for created_time, saga_id in self._connection.execute(statement, values).all()]

    def _hits(self, scan: IndexScan, bounds: _Bounds, size: int, others: Sequence[QueryPlan]) -> Iterator[_Hit]:
        remaining = self._remaining(scan)
        if remaining:
            yield from self._filtered_hits(scan, bounds, remaining, others)
            return
        while True:
            positions = self._rows(scan, bounds, size=size)
            yield from (_Hit(position, wanted=True) for position in positions)
            if len(positions) < size:
                return
            bounds = bounds._replace(below=positions[-1])

    def _filtered_hits(
        self, scan: IndexScan, bounds: _Bounds, remaining: Sequence[Condition], others: Sequence[QueryPlan]
    ) -> Iterator[_Hit]:
        """Yield the matching rows of a scan, slice by slice, until the page's budget is used up."""
        size = max(FIRST_SLICE, self._limit + 1)
        missing = self._limit + 1
        shapes = tuple(condition.shape for condition in remaining)
        asked = _values_of(remaining)

        while True:
            statement = list_statements.filtered_rows(
                scan.index,
                shapes,
                is_below=bounds.below is not None,
                is_since=bounds.since is not None,
                time_check=self._time_check,
            )
            values = {**scan.values, **asked, **bounds.values, "size": size}
            rows = self._connection.execute(statement, values).all()
            self._visits_left -= size

            hits = [_Hit((row.created_time, row.id), wanted=True) for row in rows if row.is_wanted]
            yield from hits
            if not rows or rows[-1].number < size:
                return

            last = (rows[-1].created_time, rows[-1].id)
            bounds = bounds._replace(below=last)
            if not hits and others:
                start = self._start(others, bounds)
                if start is None:
                    return
                bounds = bounds.skip_to(start)

            if self._visits_left <= 0:
                # This marker tells the merge where the scan stopped, so that the next page resumes there.
                yield _Hit(last, wanted=False)
                return

            missing -= len(hits)
            expected = 2 * missing * size // len(hits) if hits else MAX_VISITS  # twice the rows that fill the page
            size = max(FIRST_SLICE, min(4 * size, expected, self._visits_left))
