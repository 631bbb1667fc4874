"""A day and the month of a key such as 02 both run, although a change of the schedule gives them the same id."""

from functools import partial

import pytest

from amends_coordinator.ports.ledger import UnreadableSagaError
from tests.coordinator.schedules.office import DAY, office
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time, pytest.mark.invariant("L1", "S9")]

within_40_days = partial(on_virtual_time, longest=40 * DAY)


@within_40_days
async def test_day_runs_although_a_former_month_of_a_key_has_taken_its_id():
    async with office("0 5 1 * *", keys=["15", "7"]) as books:
        await books.until(6)
        await books.deploy("0 6 1,15 * *")
        await books.until(15 * 24)
        await books.run(first="2100-01-15", last="2100-01-15")
        await books.until(32 * 24)

        assert [books.events.count(event) for event in ("15+5", "7+5", "15+6", "7+6")] == [1, 1, 2, 2]
        assert [(period.saga_id, period.committed_count) for period in (await books.status()).recent_periods[:2]] == [
            ("settle-2100-02-01", 2),
            ("settle-2100-01-15~keys", 2),
        ]


@within_40_days
async def test_keys_month_runs_although_a_former_day_has_taken_its_id():
    async with office("0 5 * * *", keys=["01", "02", "28"]) as books:
        await books.until(24 + 6)
        await books.deploy("0 6 3 * *")
        await books.until(3 * 24)
        (january, *_) = (await books.status()).recent_periods
        await books.run(first="2100-01-03", last="2100-01-03")
        await books.until(34 * 24)

        assert (january.saga_id, january.committed_count) == ("settle-2100-01", 3)
        assert [books.events.count(event) for event in ("01+6", "02+6", "28+6")] == [2, 2, 2]


@within_40_days
async def test_days_before_the_month_still_show_their_sagas():
    async with office("0 5 * * *", keys=["acme"]) as books:
        await books.until(24 + 6)
        await books.deploy("0 6 3 * *")
        await books.until(3 * 24)

        periods = (await books.status()).recent_periods
        assert [period.saga_id for period in periods] == ["settle-2100-01", "settle-2100-01-02", "settle-2100-01-01"]
        assert await books.missed_hours() == []


@pytest.mark.parametrize(
    ("cron", "earlier_keys", "key"),
    [("0 5 * * *", None, "02"), ("0 5 * * *", ["7"], "02-7"), ("0 5,17 * * *", ["7"], "02T05Z")],
    ids=["day-without-keys", "day-of-another-key", "hour"],
)
@within_40_days
async def test_keys_month_runs_once_whatever_has_taken_its_id(cron, earlier_keys, key):
    async with office(cron, keys=earlier_keys) as books:
        await books.until(24 + 6)
        books.keys = [key, "28"]
        await books.deploy("0 6 3 * *")
        await books.until(3 * 24)
        await books.run(first="2100-01", last="2100-01")
        await books.until(4 * 24)

        assert [books.events.count(event) for event in (f"{key}+6", "28+6")] == [1, 1]
        assert (await books.status()).recent_periods[0].committed_count == 2


@within_40_days
async def test_day_without_keys_runs_once_although_a_keys_month_has_taken_its_id():
    async with office("0 5 1 * *", keys=["03"]) as books:
        await books.until(8)
        books.keys = None
        await books.deploy("0 6 * * *")
        await books.until(4 * 24)
        await books.run(first="2100-01-02", last="2100-01-04")
        await books.until(4 * 24 + 1)

        assert books.events.count("+6") == 3


@pytest.mark.parametrize("is_deleted", [False, True])
@within_40_days
async def test_key_that_gets_its_own_schedule_after_the_change_runs_its_month_once(is_deleted):
    async with office("0 5 * * *", keys=["02"]) as books:
        await books.until(24 + 6)
        await books.deploy("0 6 4 * *")
        await books.until(2 * 24)
        await books.put("02", "0 8 7 * *")
        await books.until(5 * 24)
        if is_deleted:
            await books.rehearsal.client.delete_schedule(books.settle, "02")
        await books.until(8 * 24)
        await books.run(first="2100-01", last="2100-01")
        await books.until(9 * 24)

        assert [books.events.count(event) for event in ("02+6", "02+8")] == ([1, 0] if is_deleted else [0, 1])


@within_40_days
async def test_backfill_of_one_key_starts_its_month_once():
    async with office("0 5 * * *", keys=["02"]) as books:
        await books.until(24 + 6)
        await books.deploy("0 6 3 * *")
        await books.pause("settle/02")
        await books.until(3 * 24)

        first = await books.run(key="02", first="2100-01", last="2100-01")
        await books.resume("settle/02")
        await books.until(4 * 24)
        second = await books.run(key="02", first="2100-01", last="2100-01")
        await books.until(5 * 24)

        assert first.started_saga_ids == second.existing_saga_ids == ["settle-2100-01~keys-02"]
        assert books.events.count("02+6") == 1


@within_40_days
async def test_day_runs_although_retention_has_erased_the_labels_of_the_month():
    async with office("0 5 1 * *", keys=["31"]) as books:
        await books.until(8)
        books.keys = None
        await books.deploy("0 6 30,31 * *")
        await books.until(31 * 24 - 1)

        assert books.events.count("+6") == 2


@within_40_days
async def test_key_that_joins_a_renamed_day_late_hides_no_failure():
    async with office("0 5 1 * *", keys=["02", "acme", "globex"]) as books:
        await books.until(8)
        await books.deploy("0 6 * * *")
        await books.until(24)
        await books.put("globex", "0 9 * * *")
        books.failing = {"acme+6"}
        await books.until(24 + 7)
        await books.rehearsal.client.delete_schedule(books.settle, "globex")
        await books.until(24 + 9)

        (day, *_) = (await books.status()).recent_periods
        assert (day.saga_id, day.committed_count, day.key_count) == ("settle-2100-01-02~keys", 2, 3)


@within_40_days
async def test_backfill_queues_nothing_for_a_key_whose_month_is_running():
    async with office("0 5 1 * *", keys=["15"], overlap=False) as books:
        books.durations = {"15+5": 5 * DAY}
        await books.until(7)
        await books.run(first="2100-01", last="2100-01")
        await books.until(8)

        assert (await books.status(key="15")).queued_count == 0


@within_40_days
async def test_unreadable_saga_with_a_keys_id_stops_no_other_key(monkeypatch):
    async def unreadable(saga_id):
        raise UnreadableSagaError(saga_id, "its row was edited")

    async with office("0 5 * * *", keys=["02", "28"]) as books:
        await books.until(24 + 6)
        await books.deploy("0 6 3 * *")
        monkeypatch.setattr(books.rehearsal._incarnation.coordinator._ledger, "load_outline", unreadable)
        await books.until(2 * 24 + 7)

        assert [books.events.count(event) for event in ("02+6", "28+6")] == [0, 1]
