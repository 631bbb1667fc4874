"""Which periods wait for the previous one, and which of the waiting ticks `catch_up` gives up."""

import asyncio
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from amends import RunningSaga, Schedule, Service
from amends.cli.operator.schedules import key_counts, period_state
from amends.testing import Rehearsal
from amends_coordinator.ledger.memory.store import MemoryAccess
from amends_coordinator.ports.ledger import UnreadableSagaError
from tests.coordinator.schedules.office import DAY, HOUR, office
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

within_a_week = partial(on_virtual_time, longest=7 * DAY)
YESTERDAY = {"first": "2099-12-31T11:00", "last": "2099-12-31T13:00"}


@pytest.mark.parametrize(
    ("options", "expected", "missed"),
    [
        ({}, "+1 +2 -2 +3 -3 -1 +4 -4", []),
        ({"overlap": False}, "+1 -1 +3 -3 +4 -4", [2]),
        ({"overlap": False, "catch_up": DAY}, "+1 -1 +2 -2 +3 -3 +4 -4", []),
        ({"overlap": False, "catch_up": timedelta(minutes=1)}, "+1 -1 +4 -4", [2, 3]),
    ],
)
@within_a_week
async def test_first_saga_outlasts_two_ticks(options, expected, missed):
    async with office(**options) as books:
        books.durations["+1"] = 2.5 * HOUR
        await books.until(4.5)

        assert books.told() == expected
        assert await books.missed_hours() == missed


@pytest.mark.parametrize("keys", [None, ["acme"]])
@within_a_week
async def test_caught_up_periods_run_one_at_a_time(keys):
    async with office(keys=keys, catch_up=DAY) as books:
        books.durations["list+1"] = timedelta(seconds=2)
        await books.pause()
        await books.until(3.5)
        await books.resume()
        await books.until(3.9)

        assert books.told("acme" if keys else "") == "+1 -1 +2 -2 +3 -3"


@pytest.mark.parametrize("keys", [None, ["acme"]])
@within_a_week
async def test_backfill_runs_one_at_a_time_and_is_listed(keys):
    async with office(keys=keys) as books:
        await books.run(**YESTERDAY)
        await books.until(0.5)

        assert books.told("acme" if keys else "") == "+11 -11 +12 -12 +13 -13"
        periods = (await books.status()).recent_periods
        assert [period.saga_id[-3:] for period in periods if period.requested] == ["13Z", "12Z", "11Z"]


@pytest.mark.invariant("L1")
@pytest.mark.parametrize("key", ["", "acme"])
@within_a_week
async def test_stuck_backlog_delays_no_live_tick(key):
    async with office(keys=[key] if key else None, catch_up=DAY) as books:
        books.durations[f"{key}+1"] = 3 * HOUR
        await books.pause()
        await books.until(2.5)
        await books.resume()
        await books.until(5.9)

        assert books.told(key) == "+1 +3 -3 +4 -4 +5 -5 -1 +2 -2"


@within_a_week
async def test_stuck_backfill_delays_no_run_and_its_queued_periods_are_not_missed():
    async with office() as books:
        books.durations["+11"] = DAY
        await books.run(**YESTERDAY)
        await books.run()
        await books.until(0.5)

        assert books.told() == "+11 +0 -0"
        assert (await books.status()).queued_count == 2
        assert await books.missed_hours() == []


@pytest.mark.invariant("S9")
@within_a_week
async def test_queue_continues_after_each_crash():
    async with office() as books:
        await books.run(**YESTERDAY)
        for minutes in range(1, 6):
            books.rehearsal.kill()
            await books.until(minutes / 60)
        await books.until(0.5)

        assert books.told() == "+11 -11 +12 -12 +13 -13"


@within_a_week
async def test_lock_that_does_not_wait_loses_no_caught_up_period():
    books = Service("order.Locked", barrier=False)

    @books.saga(timeout=HOUR, lock_timeout=timedelta(0), schedule=Schedule("0 * * * *", "UTC", catch_up=DAY))
    async def settle(saga: RunningSaga) -> None:
        await saga.sleep("work", timedelta(seconds=5))

    settle.lock("books")
    async with Rehearsal({"books": [books]}, schedules=True) as rehearsal:
        rehearsal.kill(restart_after=4.5 * HOUR)
        await asyncio.sleep(4.9 * 3_600)

        assert len([saga async for saga in rehearsal.client.list(states=["committed"])]) == 4


@pytest.mark.invariant("S9")
@within_a_week
async def test_second_tick_in_an_hour_of_spring_gets_the_id_of_its_minute():
    """02:30 moves to 03:00. That tick keeps its id, because a node of 0.13.0 starts it under that id too."""
    books = Service("order.Spring", barrier=False)

    @books.saga(timeout=HOUR, schedule=Schedule("30 1-4 * * *", "Europe/Berlin"))
    async def export(saga: RunningSaga) -> None: ...

    evening = datetime(2100, 3, 27, 20, tzinfo=UTC)
    async with Rehearsal({"books": [books]}, schedules=True, start_time=evening) as rehearsal:
        await asyncio.sleep(12 * 3_600)

        ids = [saga_id.partition("T")[2] for saga_id in rehearsal._store.records]
        assert ids == ["00Z", "01Z", "0130Z", "02Z"]


@within_a_week
async def test_stopped_period_counts_as_failed():
    async with office(repair_timeout=DAY) as books:
        books.failing.add("+1")
        await books.until(2.5)

        committed, stopped = (await books.status()).recent_periods
        assert (period_state(committed), period_state(stopped)) == ("COMMITTED", "FAILED")
        assert not key_counts(stopped)


@within_a_week
async def test_period_without_overlap_waits_for_an_unreadable_saga(monkeypatch):
    readable = MemoryAccess._readable

    def fail_for_the_first(store, stored):
        if stored.saga.id.endswith("T01Z"):
            raise UnreadableSagaError("its row is damaged")
        return readable(store, stored)

    async with office(overlap=False) as books:
        books.durations["+1"] = 1.7 * HOUR
        await books.until(1.5)
        with monkeypatch.context() as patch:
            patch.setattr(MemoryAccess, "_readable", fail_for_the_first)
            await books.until(2.5)
            assert books.told() == "+1"
            assert 1 not in await books.missed_hours()

        await books.until(2.9)
        assert books.told() == "+1 -1 +2 -2"
