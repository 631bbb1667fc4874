"""An operator lists, pauses, runs and backfills schedules. The rehearsals begin at noon on Tuesday, 1 June 2100."""

import asyncio
from contextlib import asynccontextmanager
from datetime import UTC, date, datetime, timedelta
from functools import partial
from zoneinfo import ZoneInfo

import pytest

from amends import RunningSaga, Schedule, Service
from amends.testing import Rehearsal
from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_pb2 import Saga
from amends_coordinator.engine.schedules import rules
from tests.support.api.refusals import refused
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

NOON = datetime(2100, 6, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))
HOUR = timedelta(hours=1)
DAY_S = 86_400

within_a_week = partial(on_virtual_time, longest=timedelta(days=7))


class Operator:
    def __init__(self, rehearsal, done):
        self.stub = OperatorServiceStub(rehearsal.channel)
        self.done = done
        self.rehearsal = rehearsal

    async def run(self, name="report", reason="asked for", **fields):
        return await self.stub.RunSchedule(pb.RunScheduleRequest(name=name, reason=reason, **fields))

    async def status(self):
        (status,) = (await self.stub.ListSchedules(pb.ListSchedulesRequest())).schedules
        return status

    async def days(self):
        """Return the days of the month that have run, once their sagas have had time to end."""
        await asyncio.sleep(90)
        return sorted(day.day for day in self.done)


@asynccontextmanager
async def deployed(cron="30 0 * * *", *, keys=None, settings=None, **options):
    books = Service("operators.Reports", barrier=False)
    done = []

    @books.step
    async def record(day: date) -> None:
        done.append(day)

    @books.step(read_only=True)
    async def tenants() -> list[str]:
        return keys

    if keys:

        @books.saga(timeout=HOUR, schedule=Schedule(cron, zone="Europe/Berlin", for_each=tenants))
        async def report(saga: RunningSaga, tenant: str, day: date) -> None:
            await saga.pivot(record(day))
    else:

        @books.saga(timeout=HOUR, schedule=Schedule(cron, zone="Europe/Berlin", **options))
        async def report(saga: RunningSaga, day: date) -> None:
            await saga.pivot(record(day))

    async with Rehearsal({"books": [books]}, start_time=NOON, schedules=True, settings=settings) as rehearsal:
        yield Operator(rehearsal, done)


@pytest.mark.parametrize(("catch_up", "count"), [(None, 1), (HOUR, 3)])
@pytest.mark.parametrize(("scope", "target"), [("SCHEDULE", "report"), ("DEFINITION", "report"), ("EVERYTHING", "")])
@within_a_week
async def test_paused_schedule_misses_its_ticks_and_catches_up_on_release(scope, target, catch_up, count):
    hold = {"scope": f"SCOPE_{scope}", "target": target, "reason": "audit"}
    async with deployed("5,10,15 * * * *", catch_up=catch_up) as operator:
        await operator.stub.PlaceHold(pb.PlaceHoldRequest(**hold))
        await asyncio.sleep(20 * 60)

        status = await operator.status()
        assert status.hold.reason == "audit"
        assert status.next_tick_time.ToDatetime(UTC) == datetime(2100, 6, 1, 11, 5, tzinfo=UTC)
        assert [period.saga_id[-3:] for period in status.recent_periods if period.missed] == ["15Z", "10Z", "05Z"]

        await operator.stub.ReleaseHold(pb.ReleaseHoldRequest(**hold))
        assert len(await operator.days()) == count
        periods = (await operator.status()).recent_periods
        assert [period.state for period in periods if not period.missed] == [Saga.STATE_COMMITTED] * count


@within_a_week
async def test_period_is_not_missed_just_after_its_tick():
    async with deployed("1 12 * * *") as operator:
        await operator.stub.PlaceHold(pb.PlaceHoldRequest(scope="SCOPE_SCHEDULE", target="report", reason="audit"))
        await asyncio.sleep(90)

        (period,) = (await operator.status()).recent_periods
        assert not period.state
        assert not period.missed


@within_a_week
async def test_paused_schedule_can_be_run_and_its_saga_is_not_held():
    async with deployed() as operator:
        await operator.stub.PlaceHold(pb.PlaceHoldRequest(scope="SCOPE_SCHEDULE", target="report", reason="audit"))
        await operator.run()

        assert await operator.days() == [1]


@pytest.mark.parametrize(
    ("cron", "period"),
    [
        ("30 0 * * *", "2100-06-01"),
        ("0 23 * * *", "2100-06-01"),
        ("0 9 * * 1,5", "2100-05-31"),
        ("0 9 * * 5", "2100-W22"),
        ("0 0 28 * *", "2100-06"),
        ("30 * * * *", "2100-06-01T10Z"),
    ],
)
@within_a_week
async def test_run_starts_the_present_period_or_else_the_last_one_with_a_tick(cron, period):
    async with deployed(cron) as operator:
        assert await operator.run() == pb.RunScheduleResponse(started_saga_ids=[f"report-{period}"])
        assert await operator.run() == pb.RunScheduleResponse(existing_saga_ids=[f"report-{period}"])


@within_a_week
async def test_tick_of_a_period_that_was_run_early_starts_nothing():
    async with deployed("0 23 * * *") as operator:
        await operator.run()
        await asyncio.sleep(2 * DAY_S)

        assert await operator.days() == [1, 2]


@pytest.mark.parametrize("keys", [None, ["acme", "a/b"]])
@within_a_week
async def test_each_again_id_runs_the_period_once_more(keys):
    async with deployed(keys=keys) as operator:
        for again_id in ("", "a", "a", "b"):
            await operator.run(again_id=again_id)

        assert await operator.days() == [1] * (6 if keys else 3)


@pytest.mark.invariant("S9")
@pytest.mark.parametrize("keys", [None, ["acme"]])
@within_a_week
async def test_period_without_a_saga_cannot_run_again(keys):
    """It would still lack its saga, so a backfill would run it a second time."""
    async with deployed(keys=keys) as operator:
        refusal = await refused(operator.run(again_id="a"))

        assert "report-2100-06-01 has not run yet" in refusal.message
        assert await operator.days() == []


@within_a_week
async def test_backfill_starts_the_past_local_days_without_a_saga_and_is_audited():
    async with deployed() as operator:
        await asyncio.sleep(DAY_S)
        response = await operator.run(first="2100-05-31", last="2100-06-09", claimed_actor="ops")
        await operator.run(first="2100-05-31", last="2100-06-09")

        assert response.started_saga_ids == ["report-2100-05-31", "report-2100-06-01"]
        assert response.existing_saga_ids == ["report-2100-06-02"]
        assert await operator.days() == [1, 2, 31]
        entries = (await operator.stub.ListAuditEntries(pb.ListAuditEntriesRequest())).audit_entries
        (entry,) = (entry for entry in entries if entry.verb == "RunSchedule")
        assert (entry.reason, entry.claimed_actor) == ("asked for", "ops")
        assert entry.details_json == '{"first": "report-2100-05-31", "last": "report-2100-06-01", "count": 2}'


@within_a_week
async def test_backfill_includes_both_times_and_takes_an_offset():
    async with deployed("0 * * * *") as operator:
        response = await operator.run(first="2100-06-01T08:00", last="2100-06-01 07:00:00Z")

        assert response.started_saga_ids == ["report-2100-06-01T06Z", "report-2100-06-01T07Z"]


@within_a_week
async def test_backfill_takes_as_many_periods_as_its_limit(monkeypatch):
    monkeypatch.setattr(rules, "MAX_QUEUE", 2)
    async with deployed() as operator:
        assert "over 2 past ticks" in (await refused(operator.run(first="2100-05-01", last="2100-05-03"))).message
        await operator.run(first="2100-05-02", last="2100-05-03")

        assert await operator.days() == [2, 3]


@within_a_week
async def test_invalid_requests_start_nothing():
    cases = [
        ({"name": "reprot"}, "amends schedule list"),
        ({"reason": " "}, "audit log"),
        ({"first": "2100-05-01"}, "last"),
        ({"last": "2100-05-01"}, "first"),
        ({"first": "yesterday", "last": "2100-05-01"}, "not a date"),
        ({"first": "2100-05-02", "last": "2100-05-01"}, "last: '2100-05-01' is before the start"),
        ({"first": "9999-12-31", "last": "9999-12-31"}, "first: '9999-12-31' is in the future"),
        ({"first": " ", "last": " "}, "first: is required"),
        ({"first": "0001-01-01", "last": "0001-01-01"}, "no past tick"),
        ({"first": "1971-01-01", "last": "9999-12-31"}, "over 1000"),
        ({"again_id": "a/b"}, "again_id"),
        ({"again_id": "a", "first": "2100-05-01", "last": "2100-05-01"}, "again_id"),
    ]
    async with deployed("* * * * *") as operator:
        for fields, problem in cases:
            assert problem in (await refused(operator.run(**fields))).message

        assert not (await operator.stub.ListAuditEntries(pb.ListAuditEntriesRequest())).audit_entries


@pytest.mark.invariant("S9")
@within_a_week
async def test_period_whose_saga_was_deleted_is_neither_backfilled_nor_missed():
    async with deployed("0 23 * * *", settings={"retention_s": DAY_S, "delete_after_s": 2 * DAY_S}) as operator:
        await operator.run()
        await asyncio.sleep(2.25 * DAY_S)  # That saga is deleted, although its tick is not yet two days old.

        refusal = await refused(operator.run(first="2100-06-01", last="2100-06-03"))
        assert refusal.reason == "SCHEDULE_RUN_REFUSED"
        await asyncio.sleep(DAY_S)
        assert not any(period.missed for period in (await operator.status()).recent_periods)
        assert await operator.days() == [1, 2, 3]


@pytest.mark.invariant("S9")
@pytest.mark.parametrize("later_s", [2 * DAY_S, 30 * DAY_S, 0])
@within_a_week
async def test_deleted_period_does_not_run_again_after_a_restart_with_any_setting(later_s):
    settings = {"retention_s": DAY_S, "delete_after_s": 2 * DAY_S}
    async with deployed("0 13 * * *", settings=settings, catch_up=timedelta(days=7)) as operator:
        await asyncio.sleep(2.25 * DAY_S)
        operator.rehearsal._settings["delete_after_s"] = later_s
        operator.rehearsal.kill()
        assert await operator.days() == [1, 2, 3]

        refusal = await refused(operator.run(first="2100-06-01", last="2100-06-03"))
        assert refusal.reason == "SCHEDULE_RUN_REFUSED"
        assert not any(period.missed for period in (await operator.status()).recent_periods)
        assert len((await operator.run(first="2100-06-02", last="2100-06-03")).existing_saga_ids) == 2


@within_a_week
async def test_period_that_was_run_early_does_not_tick_after_its_saga_is_deleted():
    async with deployed("0 23 * * *") as operator:
        await operator.run()
        await asyncio.sleep(60)
        operator.rehearsal._store.records.clear()
        await asyncio.sleep(DAY_S)

        assert await operator.days() == [1]


@pytest.mark.parametrize(
    ("cron", "first", "last", "count"),
    [
        ("0 9 * * FRI", "2100-W18", "2100-W20", 3),
        ("0 9 28 * *", "2100-02", "report-2100-04", 3),
        ("0 9 * * *", "2100-02", "2100-02", 28),
        ("30 * * * *", "2100-05-01T05Z", "2100-05-01T07Z", 3),
        ("*/15 * * * *", "2100-05-01T0515Z", "2100-05-01 05:45:00 UTC", 3),
    ],
)
@within_a_week
async def test_backfill_takes_periods_as_they_are_printed(cron, first, last, count):
    async with deployed(cron) as operator:
        response = await operator.run(first=first, last=last, reason="", validate_only=True)

        assert len(response.started_saga_ids) == count
        assert not operator.rehearsal._store.records
