"""Each key of `for_each` takes its periods on its own, and a period's outcome is that of its keys."""

import asyncio
from functools import partial

import pytest

from amends.v1 import operator_service_pb2 as pb
from amends.v1.saga_pb2 import Saga
from amends_coordinator.engine.schedules import rules, scheduler
from tests.coordinator.schedules.office import DAY, HOUR, office
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

within_a_week = partial(on_virtual_time, longest=7 * DAY)
FIRST = "settle-2100-01-01T01Z"


@within_a_week
async def test_slow_key_delays_only_itself():
    async with office(keys=["quick", "slow"], overlap=False, catch_up=DAY) as books:
        books.durations["slow+1"] = 2.2 * HOUR
        await books.until(3.1)
        assert books.told("quick") == "+1 -1 +2 -2 +3 -3"
        assert books.told("slow") == "+1"

        await books.until(3.5)
        assert books.told("slow") == "+1 -1 +2 -2 +3 -3"


@pytest.mark.parametrize(("resumed_hour", "expected"), [(5.5, "+5 -5"), (23, "")])
@within_a_week
async def test_catch_up_limits_how_late_a_paused_key_starts(resumed_hour, expected):
    async with office("0 5 * * *", keys=["acme"], catch_up=HOUR) as books:
        await books.pause("settle/acme")
        await books.until(resumed_hour)
        await books.resume("settle/acme")
        await books.until(24)

        assert books.told("acme") == expected


@within_a_week
async def test_catch_up_counts_the_wait_for_a_slow_key_and_spares_a_slow_listing():
    async with office(keys=["quick", "slow"], overlap=False, catch_up=HOUR / 10) as books:
        books.durations["slow+1"] = 1.5 * HOUR
        await books.until(1.9)
        hold = {"scope": "SCOPE_PARTICIPANT", "target": "books"}
        await books.operator.PlaceHold(pb.PlaceHoldRequest(**hold, reason="maintenance"))
        await books.until(2.25)
        await books.operator.ReleaseHold(pb.ReleaseHoldRequest(**hold))
        await books.until(2.9)

        assert books.told("quick") == "+1 -1 +2 -2"
        assert books.told("slow") == "+1 -1"


@pytest.mark.parametrize(
    ("keys", "state", "counts"),
    [
        (["acme", "bolt"], Saga.STATE_COMMITTED, (2, 2, 0)),
        (["acme", "broken", "slow"], Saga.STATE_COMPENSATED, (3, 1, 1)),
        (["acme", "slow"], Saga.STATE_RUNNING, (2, 1, 0)),
        ([], Saga.STATE_COMMITTED, (0, 0, 0)),
    ],
)
@within_a_week
async def test_period_has_the_worst_state_of_its_keys(keys, state, counts):
    async with office(keys=keys) as books:
        books.failing.add("broken+1")
        books.durations["slow+1"] = DAY
        await books.until(1.5)

        (period,) = (await books.status()).recent_periods
        assert period.state == state
        assert (period.key_count, period.committed_count, period.failed_count) == counts
        assert not period.missed


@within_a_week
async def test_stopped_key_counts_as_failed_and_holds_its_next_period_until_it_is_retried():
    async with office(keys=["acme", "broken"], overlap=False, repair_timeout=DAY) as books:
        books.failing.add("broken+1")
        await books.until(2.5)
        stopped = (await books.status()).recent_periods[1]
        assert (stopped.key_count, stopped.committed_count, stopped.failed_count) == (2, 1, 1)
        assert books.told("broken") == ""

        books.failing.clear()
        await books.rehearsal.retry_saga(f"{FIRST}-broken")
        await books.until(2.9)
        assert books.told("broken") == "+1 -1 +2 -2"
        assert [period.state for period in (await books.status()).recent_periods] == 2 * [Saga.STATE_COMMITTED]


@within_a_week
async def test_purged_period_is_left_out_instead_of_missed():
    async with office("0 1,2 1 * *", keys=["acme"], settings={"retention_s": 86_400}) as books:
        await books.until(25.9)

        assert [period.saga_id[-3:] for period in (await books.status()).recent_periods] == ["02Z"]


@pytest.mark.invariant("L1")
@within_a_week
async def test_failing_listing_delays_no_later_tick_and_runs_its_keys_after_the_repair():
    async with office(keys=["acme"]) as books:
        books.failing.add("list+1")
        await books.until(2.5)
        assert books.told("acme") == "+2 -2"

        books.failing.clear()
        for letter in (await books.rehearsal.client.get(FIRST)).dead_letters:
            await books.rehearsal.retry(letter.dead_letter_id)
        await books.until(2.9)
        assert books.told("acme") == "+2 -2 +1 -1"


@within_a_week
async def test_key_that_was_run_by_hand_does_not_hide_a_failing_listing():
    async with office(keys=["acme", "bolt"]) as books:
        books.failing.add("list+2")
        await books.until(2.5)
        await books.run(key="acme")
        await books.until(2.9)

        assert books.told("acme") == "+1 -1 +2 -2"
        assert (await books.status()).recent_periods[0].state == Saga.STATE_RUNNING


@pytest.mark.parametrize(
    ("own", "expected"),
    [("30 * * * *", "+0 -0 +3 -3 +1 -1 +2 -2"), ("30 0 * * *", "+0 -0")],
    ids=["hourly too", "daily"],
)
@within_a_week
async def test_backfill_also_starts_the_periods_of_a_key_that_has_chosen_another_time(own, expected):
    async with office(keys=["acme", "globex"]) as books:
        await books.put("acme", own)
        await books.until(0.75)
        await books.pause()
        await books.until(3.75)
        await books.resume()
        await books.until(3.8)

        for _ in range(2):
            await books.run(first="2100-01-01T01:00", last="2100-01-01T03:00")
            await asyncio.sleep(300)

        assert books.told("acme") == expected
        assert books.told("globex") == "+3 -3 +1 -1 +2 -2"


@within_a_week
async def test_backfill_starts_only_the_keys_that_lack_their_saga():
    async with office(keys=["acme", "bolt"]) as books:
        await books.until(0.1)
        await books.pause("settle/bolt")
        await books.until(2.5)
        await books.resume("settle/bolt")
        await books.until(2.6)
        assert await books.missed_hours() == [1]
        assert await books.missed_hours(key="bolt") == [1]

        await books.run(first=FIRST, last=FIRST)
        await books.until(2.9)

        assert books.told("acme") == "+1 -1 +2 -2"
        assert books.told("bolt") == "+2 -2 +1 -1"
        assert await books.missed_hours() == []


@within_a_week
async def test_own_schedule_replaces_for_each_until_it_is_deleted():
    async with office(keys=["acme", "bolt"]) as books:
        await books.put("acme", "30 5 * * *")
        await books.until(1.5)
        (period,) = (await books.status()).recent_periods
        assert (period.state, period.key_count) == (Saga.STATE_COMMITTED, 1)

        await books.rehearsal.client.delete_schedule(books.settle, "acme")
        await books.until(2.5)
        assert books.told("acme") == "+2 -2"


@pytest.mark.parametrize("is_deleted", [False, True])
@within_a_week
async def test_key_that_ran_earlier_on_its_own_schedule_is_no_part_of_the_night(is_deleted):
    async with office("0 5 * * *", keys=["acme", "bolt"]) as books:
        await books.put("acme", "0 1 * * *")
        await books.until(2)
        if is_deleted:
            await books.rehearsal.client.delete_schedule(books.settle, "acme")
        await books.until(6)

        (period,) = (await books.status()).recent_periods
        assert books.events == ["acme+1", "acme-1", "bolt+5", "bolt-5"]
        assert (period.state, period.key_count, period.missed) == (Saga.STATE_COMMITTED, 1, False)


@pytest.mark.invariant("L1")
@pytest.mark.parametrize(
    ("listed", "own", "deleted_hour", "hours"),
    [
        ("0 5 * * *", "0 8 * * *", 4, "+5 +5"),
        ("0 5 * * *", "0 8 * * *", 6, "+5 +5"),
        ("0 5 * * *", "0 8 * * *", 9, "+8 +5"),
        ("0 5 * * *", "0 8,20 * * *", 6, "+5 +5"),
        ("0 5 * * *", "0 8,20 * * *", 9, "+8 +5"),
        ("0 5,7 * * *", "0 6,20 * * *", 9, "+6 +7 +5"),
        ("0 5 * * *", "0 8 3 * *", 6, "+5"),
        ("0 5,17 * * *", "0 2,14 * * *", 3, "+2 +17 +5"),
        ("0 5,17 * * *", "0 1,2,14 * * *", 3, "+1 +2 +5 +17 +5"),
    ],
)
@within_a_week
async def test_key_that_deletes_its_schedule_between_two_ticks_runs_once(listed, own, deleted_hour, hours):
    async with office(listed, keys=["acme"]) as books:
        await books.put("acme", own)
        await books.until(deleted_hour)
        await books.rehearsal.client.delete_schedule(books.settle, "acme")
        await books.until(30)

        assert [event for event in books.told("acme").split() if "+" in event] == hours.split()


@pytest.mark.invariant("L1", "S9")
@pytest.mark.parametrize(
    ("listed", "deleted", "put", "hours"),
    [
        ("0 5 * * *", "0 8 * * *", "0 3 * * *", "+3 +3"),
        ("0 5 * * *", "0 2 * * *", "0 8 * * *", "+2"),
        ("0 5,17 * * *", "0 8,20 * * *", "0 3,15 * * *", "+3 +15 +3"),
        ("0 5,17 * * *", "0 2,14 * * *", "0 8,20 * * *", "+2 +20"),
    ],
)
@within_a_week
async def test_key_that_deletes_its_schedule_and_puts_another_gets_each_period_once(listed, deleted, put, hours):
    async with office(listed, keys=["acme"]) as books:
        await books.put("acme", deleted)
        await books.until(4)

        await books.rehearsal.client.delete_schedule(books.settle, "acme")
        await books.put("acme", put)
        await books.until(30)

        assert [event for event in books.told("acme").split() if "+" in event] == hours.split()


@within_a_week
async def test_key_that_returns_after_a_listing_has_left_it_out_waits_for_its_next_tick():
    async with office("0 5 * * *", keys=["bolt"]) as books:
        await books.put("acme", "0 8 * * *")
        await books.rehearsal.client.delete_schedule(books.settle, "acme")
        await books.until(6)

        await books.put("acme", "0 3 * * *")
        await books.until(30)

        assert books.told("acme") == "+3 -3"


@within_a_week
async def test_deleted_schedule_runs_only_a_listed_key_and_hides_no_failure():
    async with office("0 5 * * *", keys=["acme", "broken"]) as books:
        books.failing.add("broken+5")
        for key in ("acme", "gone"):
            await books.put(key, "0 8 * * *")
        await books.until(6)
        for key in ("acme", "gone"):
            await books.rehearsal.client.delete_schedule(books.settle, key)
        await books.until(9)

        (period,) = (await books.status()).recent_periods
        assert books.events == ["acme+5", "acme-5"]
        assert (period.key_count, period.committed_count, period.failed_count) == (2, 1, 1)


@within_a_week
async def test_backfill_hides_no_failure_after_another_key_has_got_its_own_schedule():
    async with office(keys=["acme", "broken"]) as books:
        books.failing.add("broken+1")
        await books.until(1.5)
        await books.put("acme", "0 8 * * *")
        await books.run(first=FIRST, last=FIRST)
        await books.until(1.9)

        (period,) = (await books.status()).recent_periods
        assert (period.key_count, period.committed_count, period.failed_count) == (2, 1, 1)


@pytest.mark.invariant("S9")
@pytest.mark.parametrize(
    ("listed", "own", "hours"),
    [
        ("0 20 * * *", "0 8 * * *", "+20 +8 +8"),
        ("0 8 * * *", "0 20 * * *", "+8 +8 +20"),
        ("0 8 * * *", "0 8 * * *", "+8 +8 +8"),
        ("0 8,20 * * *", "0 13,21 * * *", "+8 +20 +8 +21 +13 +21"),
    ],
)
@within_a_week
async def test_key_that_chooses_its_own_time_at_noon_keeps_its_place_among_the_ticks(listed, own, hours):
    async with office(listed, keys=["acme"]) as books:
        await books.until(36)
        await books.put("acme", own)
        await books.until(72)

        assert [event for event in books.told("acme").split() if "+" in event] == hours.split()


@pytest.mark.invariant("L1")
@pytest.mark.parametrize("monthly", ["0 1 1 * *", "0 1 3 * *"])
@within_a_week
async def test_month_of_a_key_with_two_digits_does_not_take_the_id_of_a_day(monthly):
    """January of the key 02 and the listing of 2 January would both be `settle-2100-01-02`."""
    async with office("0 5 * * *", keys=["acme"]) as books:
        await books.put("02", monthly)
        await books.until(72)

        assert books.events.count("acme+5") == 3
        assert books.events.count("02+1") == 1


@pytest.mark.invariant("L1")
@pytest.mark.parametrize("key", ["02", "02-acme", "02T05Z"])
@within_a_week
async def test_month_of_a_key_does_not_take_the_id_of_a_schedule_that_is_deployed_later(key):
    async with office(None) as books:
        await books.put(key, "0 1 1 * *")
        await books.until(2)

        assert [saga.saga_id async for saga in books.rehearsal.client.list()] == [f"settle-2100-01~{key}"]


@pytest.mark.invariant("S9")
@partial(on_virtual_time, longest=40 * DAY)
async def test_key_with_two_digits_keeps_the_id_of_the_month_that_for_each_has_run():
    async with office("0 5 1 * *", keys=["02"]) as books:
        await books.until(6)
        await books.put("02", "0 1 2 * *")
        await books.run(key="02")
        await books.until(33 * 24)

        saga_ids = {saga.saga_id async for saga in books.rehearsal.client.list(definition="settle")}
        assert saga_ids == {"settle-2100-01-02", "settle-2100-02~02"}


@pytest.mark.invariant("L1")
@within_a_week
async def test_backfill_starts_the_keys_of_an_aborted_listing_after_its_rerun():
    hold = {"scope": "SCOPE_DEFINITION", "target": "settle_tick"}
    period_id = "settle-2100-01-01T00Z"
    async with office(keys=["acme"]) as books:
        await books.operator.PlaceHold(pb.PlaceHoldRequest(**hold, reason="audit"))
        await books.run(first=period_id, last=period_id)
        await books.rehearsal.client.abort_all(labels={"amends.schedule": "settle"}, reason="a mistake")
        await books.operator.ReleaseHold(pb.ReleaseHoldRequest(**hold))
        await books.until(0.2)
        assert (await books.status()).recent_periods[0].state == Saga.STATE_COMPENSATED

        await books.operator.RerunSaga(pb.RerunSagaRequest(saga_id=period_id, reason="wanted after all"))
        await books.run(first=period_id, last=period_id)
        await books.until(0.5)
        assert books.told("acme") == "+0 -0"
        assert (await books.status()).recent_periods[0].state == Saga.STATE_COMMITTED


@within_a_week
async def test_long_list_is_handed_out_in_pages_between_other_schedules(monkeypatch):
    monkeypatch.setattr(scheduler, "HAND_OUT_SIZE", 2)
    hand_out = scheduler.Scheduler._handed_out
    keys = list("abcdefg")

    async def slow_hand_out(self, row, period):
        await asyncio.sleep(25)
        return await hand_out(self, row, period)

    monkeypatch.setattr(scheduler.Scheduler, "_handed_out", slow_hand_out)
    async with office(keys=keys) as books:
        await books.put("own", "1 1 * * *")
        await books.until(1.5)

        begun = [event for event in books.events if "+" in event]
        assert sorted(begun) == [f"{key}+1" for key in (*keys, "own")]
        assert begun.index("own+1") < begun.index("g+1")
        assert (await books.status()).recent_periods[0].key_count == len(keys)


@within_a_week
async def test_each_key_is_its_own_fairness_key():
    async with office(keys=["acme", "bolt"]) as books:
        await books.until(1.5)

        sagas = [await books.rehearsal.client.get(f"{FIRST}-{key}") for key in books.keys]
        assert [saga.labels["amends.fairness_key"] for saga in sagas] == books.keys


@pytest.mark.slow
@within_a_week
async def test_each_of_very_many_keys_gets_its_period(monkeypatch):
    """The keys' sagas are only counted, because running them would take minutes."""
    keys = [f"tenant-{number}" for number in range(20_001)]
    started = []
    start = scheduler.Scheduler._start

    async def count_start(self, row, period, definition):
        if row.key is None:
            return await start(self, row, period, definition)
        started.append(row.key)
        return rules.closed(row, period)

    monkeypatch.setattr(scheduler.Scheduler, "_start", count_start)
    async with office(keys=keys) as books:
        await books.until(1.5)

        assert sorted(started) == sorted(keys)
        assert (await books.status()).recent_periods[0].key_count == len(keys)
