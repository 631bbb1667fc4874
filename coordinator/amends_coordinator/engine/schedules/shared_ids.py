"""Gives a period another id if a former expression of its schedule has used that one for other work.

January of the key 15 and 15 January are both `report-2027-01-15`. If a daily schedule becomes monthly, or a monthly one
becomes daily, whichever comes second would take the other's saga for its own, and never run.
"""

from collections.abc import Sequence

from amends._protocol.metadata import FAIRNESS_LABEL
from amends._protocol.schedules import DAY_S, SCHEDULE_LABEL, TICK_LABEL, Period
from amends_coordinator.core.model.saga import Saga
from amends_coordinator.engine.schedules import rules
from amends_coordinator.ports.ledger import Ledger, UnreadableSagaError
from amends_coordinator.ports.ledger.schedules import ScheduleRow


async def with_free_ids(ledger: Ledger, row: ScheduleRow, periods: Sequence[Period]) -> list[Period]:
    """Add `TAKEN_SUFFIX` to the periods whose ids are taken. A period that has run under that id gets it again."""
    # `RunSchedule` has checked the requested periods of a function's row, which may be a thousand.
    unchecked = (period for period in periods if row.key is not None or not period.is_requested)
    renamed = {period.saga_id: _renamed(period) for period in unchecked if _may_share_id(row, period)}
    if not renamed:
        return list(periods)

    existing = await ledger.write_counts([rules.saga_id_of(row, period) for period in (*periods, *renamed.values())])

    async def is_taken(period: Period) -> bool:
        if rules.saga_id_of(row, _renamed(period)) in existing:
            return True
        saga_id = rules.saga_id_of(row, period)
        try:
            stored = await ledger.load_outline(saga_id) if saga_id in existing else None
        except UnreadableSagaError:  # It has its own dead letter, and must not stop the other schedules.
            return False
        return stored is not None and _is_other_work(row, period, stored.saga)

    return [_renamed(period) if period.saga_id in renamed and await is_taken(period) else period for period in periods]


def _renamed(period: Period) -> Period:
    return period._replace(saga_id=period.saga_id + rules.TAKEN_SUFFIX)


def _may_share_id(row: ScheduleRow, period: Period) -> bool:
    """Whether this is the month of a key such as 15, or a day or an hour in a month that `for_each` has listed."""
    month_id = rules.month_id_of(row, period)
    if row.key is not None:
        return period.saga_id == month_id and bool(rules.LIKE_A_DAY.fullmatch(row.key))

    is_listed = month_id <= (row.last_shared_id or "")
    return is_listed and period.saga_id.startswith(f"{month_id}-") and not period.saga_id.endswith(rules.TAKEN_SUFFIX)


def _is_other_work(row: ScheduleRow, period: Period, saga: Saga) -> bool:
    """In doubt, a saga of the same definition counts as the period's own, so that nothing runs twice."""
    if saga.plan.name != row.definition_name:
        return True

    is_of_month = saga.labels.get(TICK_LABEL) == rules.month_id_of(row, period)
    if row.key is None:
        # Retention may have erased the labels. A day's own saga begins on that day, in any time zone.
        return is_of_month or saga.created_time < rules.instant(period.tick.timestamp() - 2 * DAY_S)
    return SCHEDULE_LABEL in saga.labels and not is_of_month and saga.labels.get(FAIRNESS_LABEL) != row.key
