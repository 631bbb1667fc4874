"""Schedules in an embedded application, whose processes run in turn on SQLite, or side by side on PostgreSQL."""

import asyncio
import sqlite3
import time
from contextlib import asynccontextmanager, closing
from datetime import date, datetime, timedelta

import grpc
import pytest

import amends
from amends import RunningSaga, Schedule, Service
from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.support.waiting import pause

pytestmark = pytest.mark.slow

HOUR = timedelta(hours=1)


def reports(*, takes_day=False, timeout=HOUR, cron="0 2 * * *"):
    service = Service("embedded.Reports", barrier=False)
    declare = service.saga(timeout=timeout, schedule=Schedule(cron, "UTC", catch_up=timedelta(days=7)))
    if takes_day:

        @declare
        async def report(saga: RunningSaga, day: date) -> None: ...
    else:

        @declare
        async def report(saga: RunningSaga) -> None: ...

    return service


def shop():
    service = Service("embedded.Shop", barrier=False)

    @service.step
    async def sell() -> None: ...

    return service


async def until(condition):
    async with asyncio.timeout(60):
        while not await condition():
            await pause()


class Process:
    def __init__(self, client, channel):
        self.client = client
        self.operator = OperatorServiceStub(channel)

    async def status(self):
        return (await self.operator.ListSchedules(pb.ListSchedulesRequest())).schedules[0]

    async def has_committed(self, *days):
        async def is_done():
            ids = [saga.saga_id async for saga in self.client.list(states=["committed"])]
            return sorted(ids) == [f"report-2031-03-0{day}" for day in days]

        await until(is_done)


@pytest.fixture
def serve(tmp_path, monkeypatch):
    """Return a context manager that runs a process at a time in March 2031, such as "01T12"."""
    real_ns = time.time_ns

    @asynccontextmanager
    async def serve(service, at, *, file="sagas.db", **settings):
        shift_ns = int(datetime.fromisoformat(f"2031-03-{at}Z").timestamp() * 1e9) - real_ns()
        monkeypatch.setattr(time, "time_ns", lambda: real_ns() + shift_ns)
        monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
        url = f"sqlite:///{tmp_path}/{file}"
        async with (
            amends.embedded(url, services=[service], name="office", settings=settings) as client,
            grpc.aio.insecure_channel(client.target) as channel,
        ):
            yield Process(client, channel)

    return serve


async def test_tick_during_a_deployment_and_after_a_revert_runs_the_live_code(serve):
    async with serve(reports(), "01T12"):
        pass
    async with serve(reports(takes_day=True), "02T03") as process:
        await process.has_committed(2)
    async with serve(reports(), "03T03") as process:
        await process.has_committed(2, 3)


async def test_process_with_fewer_services_keeps_the_schedule(serve):
    async with serve(reports(), "01T12") as process:
        await process.operator.RunSchedule(pb.RunScheduleRequest(name="report", reason="test"))
        await process.has_committed(1)
    async with serve(shop(), "03T11") as process:
        assert not (await process.status()).has_live_worker
    async with serve(reports(), "03T12") as process:
        await process.has_committed(1, 2, 3)


@pytest.mark.invariant("S9")
@pytest.mark.parametrize("later_cron", ["0 14 * * *", "0 2 * * *"])
async def test_restore_leaves_earlier_periods_to_the_operator(serve, tmp_path, later_cron):
    async with serve(reports(cron="0 14 * * *"), "01T15") as process:
        await process.operator.RunSchedule(pb.RunScheduleRequest(name="report", reason="test"))
        await process.has_committed(1)
    with closing(sqlite3.connect(tmp_path / "sagas.db")) as ledger:
        ledger.execute("VACUUM INTO ?", [str(tmp_path / "restored.db")])

    async with serve(reports(cron=later_cron), "03T09", file="restored.db", start_held=True) as process:
        await process.operator.ReleaseHold(pb.ReleaseHoldRequest(scope="SCOPE_EVERYTHING"))

        async def is_given_up():
            periods = (await process.status()).recent_periods
            return periods[0].missed and not any(period.queued for period in periods)

        await until(is_given_up)
        assert len([saga async for saga in process.client.list()]) == 1

        backfill = pb.RunScheduleRequest(name="report", first="2031-03-02", last="2031-03-02", reason="it has not run")
        await process.operator.RunSchedule(backfill)
        await process.has_committed(1, 2)


@pytest.mark.invariant("S9")
@pytest.mark.parametrize(("return_time", "days"), [("02T15", [1]), ("03T15", [1, 3])])
async def test_restore_does_not_repeat_a_tick_that_a_lost_deployment_had_moved(serve, return_time, days):
    """The period of 2 March may have run at 02:00. The workers return only after its old tick."""
    async with serve(reports(cron="0 14 * * *"), "01T15") as process:
        await process.operator.RunSchedule(pb.RunScheduleRequest(name="report", reason="test"))
        await process.has_committed(1)
    async with serve(shop(), "02T09", start_held=True) as process:
        await process.operator.ReleaseHold(pb.ReleaseHoldRequest(scope="SCOPE_EVERYTHING"))

    async with serve(reports(cron="0 2 * * *"), return_time) as process:

        async def has_no_queue():
            return not any(period.queued for period in (await process.status()).recent_periods)

        await until(has_no_queue)
        periods = (await process.status()).recent_periods
        assert [period.saga_id for period in periods if period.missed] == ["report-2031-03-02"]
        await process.has_committed(*days)


@pytest.mark.parametrize("damage", ["content = x'00'", "content = 'text'", "due_time = 'never', content = x'00'"])
async def test_declared_row_that_is_corrupt_is_written_again(serve, tmp_path, damage):
    async with serve(reports(), "01T12") as process:
        await process.operator.RunSchedule(pb.RunScheduleRequest(name="report", reason="test"))
        await process.has_committed(1)
    with closing(sqlite3.connect(tmp_path / "sagas.db")) as ledger, ledger:
        ledger.execute(f"UPDATE amends_schedule SET {damage}")

    async with serve(reports(), "02T12") as process:
        await process.has_committed(1, 2)


async def test_withdrawn_canary_leaves_no_version_behind(postgres_database):
    def node(service):
        return amends.embedded(postgres_database, services=[service], name="office")

    stable = reports()
    async with node(stable) as client, grpc.aio.insecure_channel(client.target) as channel:
        async with node(reports(timeout=2 * HOUR)):
            pass
        response = await OperatorServiceStub(channel).RunSchedule(pb.RunScheduleRequest(name="report", reason="test"))

        handle = client.handle(stable.saga_functions[0], response.started_saga_ids[0])
        assert (await handle.get()).definition_version == await client._register(stable.saga_functions[0], 1e18)
