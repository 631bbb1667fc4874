"""Which periods wait for the previous one, and which of the waiting ticks `catch_up` gives up."""

from datetime import timedelta
from functools import partial

import pytest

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
