"""Chooses the periods that an operator's run or backfill starts, and refuses those that could run twice."""

import re
from datetime import MAXYEAR, datetime, timedelta
from zoneinfo import ZoneInfo

from amends._protocol.schedules import Cron, Period
from amends.v1.operator_service_pb2 import RunScheduleRequest
from amends_coordinator.core.model.commands import CommandRefusedError, Refusal
from amends_coordinator.definitions.errors import InvalidRequestError, quote
from amends_coordinator.engine.schedules import rules
from amends_coordinator.engine.schedules.scheduler import Scheduler
from amends_coordinator.ports.ledger import Ledger
from amends_coordinator.ports.ledger.schedules import ScheduleRow

AGAIN = "-again-"

_SPANS = (
    (re.compile(r"\d{4}-\d\d"), "-01", 31),
    (re.compile(r"\d{4}-?W\d\d"), "", 7),
    (re.compile(r"[\dW-]+"), "", 1),
)
"""How a month, a week and a day are written, what completes them to a date, and their greatest number of days."""


async def refuse_if_unsafe(
    scheduler: Scheduler, ledger: Ledger, row: ScheduleRow, periods: list[Period], *, is_again: bool
) -> None:
    """Refuse a period that could run twice or lose its keys, and a queue that would grow without a limit.

    Call this after looking for the periods' sagas, so that it also covers one that was deleted just now.
    """
    first_id = periods[0].saga_id.rpartition(AGAIN)[0] if is_again else periods[0].saga_id
    first_id = rules.plain_id(first_id)
    may_be_deleted = first_id <= row.cron.saga_id_at(await scheduler.deletion_horizon_s())  # Ids sort by time.
    if is_again and not may_be_deleted:
        saga_id = rules.saga_id_of(row, periods[0]._replace(saga_id=first_id))
        if not await ledger.write_counts([saga_id]):  # It would still look missed, and a backfill would repeat it.
            raise CommandRefusedError(Refusal.SCHEDULE_RUN_REFUSED, f"{saga_id} has not run yet; backfill it instead")
    if may_be_deleted and not is_again:
        raise CommandRefusedError(
            Refusal.SCHEDULE_RUN_REFUSED,
            f"{first_id} could run twice, because AMENDS_DELETE_AFTER_S may have deleted its saga."
            " Choose later periods, or use `amends saga start` if you know that it has not run",
        )

    # A tenant is paused for two months. A backfill would find no keys for the first month, and skip it in silence.
    for period in reversed(periods) if row.timing.lister else ():
        listing = await ledger.load_outline(rules.saga_id_of(row, period))
        if listing is not None and listing.purged:
            problem = f"retention has erased the keys that {period.saga_id} listed; leave that period out, or add --key"
            raise CommandRefusedError(Refusal.SCHEDULE_RUN_REFUSED, problem)

    requested = (*periods, *(period for period in row.queue if period.is_requested))
    if len({period.saga_id for period in requested}) > rules.MAX_QUEUE:
        problem = f"at most {rules.MAX_QUEUE} requested periods can be queued; wait until the earlier ones have started"
        raise CommandRefusedError(Refusal.SCHEDULE_RUN_REFUSED, problem)


def requested_periods(row: ScheduleRow, request: RunScheduleRequest, now_s: float) -> list[Period]:
    """Return the periods of a backfill, the latest period under a new id, or else the present period."""
    cron = row.cron
    if request.first or request.last:
        return rules.with_former_ids(row, _periods_in_range(cron, request, now_s))
    if request.again_id:
        (latest,) = rules.with_former_ids(row, cron.latest(max(row.cursor_s, now_s), 1))
        return [latest._replace(saga_id=f"{latest.saga_id}{AGAIN}{request.again_id}")]

    # The present period starts even before its tick. If it has none, the latest one that had a tick starts.
    upcoming = cron.next_period(now_s)
    if upcoming and upcoming.saga_id == cron.saga_id_at(now_s):
        return rules.with_former_ids(row, [upcoming])
    return rules.with_former_ids(row, cron.latest(now_s, 1))


def _periods_in_range(cron: Cron, request: RunScheduleRequest, now_s: float) -> list[Period]:
    """Return the past periods of a backfill, as if today's expression had always been deployed."""
    first_s, _ = _parse_span_s("first", request.first, cron)
    _, last_s = _parse_span_s("last", request.last, cron)
    if first_s > now_s:
        raise InvalidRequestError.at(
            "first", f"{quote(request.first)} is in the future; only past ticks are backfilled"
        )
    if last_s < first_s:
        raise InvalidRequestError.at("last", f"{quote(request.last)} is before the start, {quote(request.first)}")

    periods = cron.latest(min(last_s, now_s), rules.MAX_QUEUE + 1, after_s=max(first_s - 1, 0)) if last_s > 0 else []
    if not 0 < len(periods) <= rules.MAX_QUEUE:
        count = f"over {rules.MAX_QUEUE} past ticks; split it" if periods else "no past tick"
        raise InvalidRequestError.at("first", f"the range from {request.first} to {request.last} has {count}")
    return periods


def _parse_span_s(path: str, text: str, cron: Cron) -> tuple[float, float]:
    """Return the first and the last second of a month, week, day or hour, or twice the time that a text names."""
    text = text.strip().removeprefix(f"{cron.name}-").replace(" UTC", "Z")
    if not text:
        raise InvalidRequestError.at(path, "is required in a backfill, for example '2027-01-08'")

    suffix, day_count = next(((suffix, count) for form, suffix, count in _SPANS if form.fullmatch(text)), ("", 0))
    try:
        # Python reads "T0515" only after a date without hyphens.
        begin = datetime.fromisoformat(re.sub(r"(T\d\d)(\d\dZ)", r"\1:\2", text) + suffix)
    except ValueError:
        problem = f"{quote(text)} is not a date or a time, such as 2027-01-08 or 2027-01-08T14:00"
        raise InvalidRequestError.at(path, problem) from None

    begin = begin.replace(tzinfo=begin.tzinfo or ZoneInfo(cron.zone))
    if not day_count:
        return begin.timestamp(), begin.timestamp() + (3_599 if re.search(r"T\d\dZ?$", text) else 0)
    end = begin + timedelta(days=day_count if begin.year < MAXYEAR else 0)
    return begin.timestamp(), (end.replace(day=1) if suffix else end).timestamp() - 1
