"""Runs the recipes for schedules and subscriptions on virtual time."""

import asyncio
import importlib
import sys
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace

import pytest
from sqlalchemy import text

from amends import Committed, Rejected, Service, outbox
from amends.testing import Rehearsal, monotonic, run
from tests.support.docs.pages import DOCS, named_files

pytestmark = pytest.mark.virtual_time

DAY_S = 86_400
FIRST = datetime(2100, 1, 1, 1, tzinfo=UTC)
RARE_POLLS = outbox.RelayOptions(poll_interval=timedelta(days=30), lease=timedelta(days=900))


@pytest.fixture(scope="module")
def modules(tmp_path_factory):
    """Import the pages' files, and free their module names for other tests afterwards."""
    folder = tmp_path_factory.mktemp("recipes")
    files = named_files(DOCS / "guides" / "saga-functions.md") | named_files(DOCS / "guides" / "schedules.md")
    names = ("store", "schedule", "reports", "subscription")
    with pytest.MonkeyPatch.context() as patch:
        for name in names:
            (folder / f"{name}.py").write_text(files[f"{name}.py"], "utf-8")
            patch.delitem(sys.modules, name, raising=False)
        patch.syspath_prepend(folder)
        patch.chdir(folder)
        yield SimpleNamespace(**{name: importlib.import_module(name) for name in names})
        for name in names:
            del sys.modules[name]


@pytest.fixture
def recipe(modules, tmp_path):
    modules.store.sessions.kw["bind"].dispose()
    modules.store.open_database(tmp_path / "store.db")
    with modules.store.sessions.begin() as session:
        session.execute(text(modules.subscription.SCHEMA))
        session.execute(text("INSERT INTO subscription VALUES ('club', 'visa', 0, 900, true, '', NULL)"))
        outbox.TABLES.create_all(session.connection())
    yield modules
    modules.store.sessions.kw["bind"].dispose()


async def run_for(days, *loops):
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.gather(*loops), days * DAY_S)


def started_ticks(recipe, begin, *, days, catch_up_hours=1, outage_s=0, cron="30 2 * * *"):
    """Return the day of each tick at 02:30 in Berlin, with the time in UTC at which it started."""
    started = []

    async def main():
        begin_s = datetime.fromisoformat(f"{begin}T00:00Z").timestamp()
        offset_s = begin_s - monotonic()

        def clock():
            nonlocal offset_s
            offset_s += 0.001  # A real clock advances between two readings.
            return offset_s + monotonic()

        async def start(tick):
            if clock() < begin_s + outage_s:
                raise ConnectionError
            started.append((tick.day, f"{datetime.fromtimestamp(clock(), UTC):%H:%M}"))

        options = {"zone": "Europe/Berlin", "catch_up": timedelta(hours=catch_up_hours), "clock": clock}
        await run_for(days, recipe.schedule.run_schedule(start, cron, **options))

    run(main, longest=timedelta(days=4))
    return started


@pytest.mark.parametrize("cron", ["30 2 * * *", "15 30 2 * * *"])
def test_a_daily_tick_starts_once_when_the_clocks_change(recipe, cron):
    assert started_ticks(recipe, "2025-03-29", days=3, cron=cron) == [(29, "01:30"), (30, "01:00"), (31, "00:30")]
    assert started_ticks(recipe, "2025-10-25", days=3, cron=cron) == [(25, "00:30"), (26, "00:30"), (27, "01:30")]


def test_ticks_with_seconds_begin_within_a_minute_and_cross_the_repeated_hour(recipe):
    after_s = datetime.fromisoformat("2025-10-26T00:59:20Z").timestamp()
    ticks = recipe.schedule.ticks("*/20 * * * * *", "Europe/Berlin", after_s)
    assert [next(ticks).timestamp() - after_s for _ in range(4)] == [20, 40, 60, 80]


def test_a_schedule_without_catch_up_starts_each_new_tick(recipe):
    assert started_ticks(recipe, "2025-01-10", days=2, catch_up_hours=0) == [(10, "01:30"), (11, "01:30")]


def test_missed_ticks_within_the_window_start_oldest_first(recipe):
    assert started_ticks(recipe, "2025-01-10", days=1, catch_up_hours=48) == [(8, "00:00"), (9, "00:00"), (10, "01:30")]


def test_a_start_is_retried_until_its_window_ends(recipe, caplog):
    assert started_ticks(recipe, "2025-01-10", days=2, outage_s=DAY_S + 2 * 3_600) == [(11, "02:00")]
    assert "skipped the tick 2025-01-10" in caplog.text


def test_two_workers_and_a_changed_input_start_each_day_once(recipe, monkeypatch, capsys, caplog):
    reports = recipe.reports

    async def main():
        async with Rehearsal({"store": [recipe.store.store]}) as rehearsal:
            on_virtual_time = partial(reports.run_schedule, clock=lambda: rehearsal.now.timestamp())  # noqa: PLW0108 - `now` changes
            monkeypatch.setattr(reports, "run_schedule", on_virtual_time)
            await run_for(1, reports.send_reports(rehearsal.client), reports.send_reports(rehearsal.client))

            monkeypatch.setattr(reports, "Note", lambda words: recipe.store.Note(words.upper()))
            await run_for(1, reports.send_reports(rehearsal.client))

    run(main)
    assert capsys.readouterr().out == "Report for 2099-12-31\nReport for 2100-01-01\nREPORT FOR 2100-01-02\n"
    assert "the tick" not in caplog.text


@asynccontextmanager
async def subscribed(recipe, *services, first=FIRST, months=1, cancelled=False, **options):
    subscription = recipe.subscription
    async with Rehearsal({"store": [recipe.store.store, subscription.renewals, *services]}, **options) as rehearsal:
        recipe.client = rehearsal.client
        with recipe.store.sessions.begin() as session:
            subscription.start(subscription.Period("club", first, months), session)
        if cancelled:
            await subscription.cancel(rehearsal.client, "club")
        async with outbox.Relay(recipe.store.sessions, client=rehearsal.client, options=RARE_POLLS):
            yield rehearsal


async def end_of(recipe, number, resume_count=0):
    await asyncio.sleep(1)  # The relay delivers the start.
    handle = recipe.client.handle(recipe.subscription.renewal, f"club-period-{number}-{resume_count}")
    return await handle.wait()


def charge_count(recipe):
    with recipe.store.sessions() as session:
        return session.scalar(text("SELECT count(*) FROM entry"))


def set_card(recipe, card):
    sql = "UPDATE subscription SET card = :card, card_version = card_version + 1 RETURNING card_version"
    with recipe.store.sessions.begin() as session:
        return recipe.subscription.CardUpdated(session.scalar(text(sql), {"card": card}))


@pytest.mark.parametrize(
    ("months", "dates"), [(1, ["2104-01-31", "2104-02-29", "2104-03-31"]), (12, ["2104-01-31", "2105-01-31"])]
)
def test_periods_follow_the_calendar_of_a_leap_year(recipe, months, dates):
    first = datetime(2104, 1, 31, tzinfo=UTC)

    async def main():
        async with subscribed(recipe, first=first, months=months, start_time=first) as rehearsal:
            for number, date in enumerate(dates):
                await asyncio.sleep(1)
                await rehearsal.settled(f"club-period-{number}-0")
                assert isinstance(await end_of(recipe, number), Committed)
                assert str(rehearsal.now.date()) == date

    run(main)
    assert charge_count(recipe) == len(dates)


def test_a_new_card_is_charged_at_once_and_nine_days_of_declines_end_the_chain(recipe):
    async def main():
        set_card(recipe, "expired")
        async with subscribed(recipe) as rehearsal:
            await asyncio.sleep(4 * DAY_S)
            await rehearsal.client.signal("club-period-0-0", "card_updated", set_card(recipe, "visa"))
            assert isinstance(await end_of(recipe, 0), Committed)
            assert str(rehearsal.now.date()) == "2100-01-05"

            await asyncio.sleep(DAY_S)
            for _ in range(3):  # Early signals must spend no retry.
                await rehearsal.client.signal("club-period-1-0", "card_updated", set_card(recipe, "expired"))
            assert (await end_of(recipe, 1)).reason == "DECLINED"
            assert str(rehearsal.now.date()) == "2100-02-10"

    run(main)
    assert charge_count(recipe) == 1


def test_cancellation_stops_a_sleeping_saga(recipe):
    async def main():
        async with subscribed(recipe):
            await end_of(recipe, 0)
            await asyncio.sleep(60)
            await recipe.subscription.cancel(recipe.client, "club")
            assert (await end_of(recipe, 1)).reason == "ABORTED"

    run(main)
    assert charge_count(recipe) == 1


def test_cancellation_stops_a_saga_that_is_about_to_start(recipe):
    async def main():
        async with subscribed(recipe, cancelled=True):
            assert (await end_of(recipe, 0)).reason == "CANCELLED"

    run(main)
    assert charge_count(recipe) == 0


def test_another_rejection_is_no_decline_and_the_period_resumes_once(recipe, monkeypatch):
    provider = Service("demo.LockedProvider", barrier=False)
    subscription = recipe.subscription

    @provider.step
    async def charge(payment: recipe.store.Payment) -> None:
        raise Rejected("wrong API key", reason="WRONG_KEY")

    async def main():
        async with subscribed(recipe, provider) as rehearsal:
            assert (await end_of(recipe, 0)).failure.step == "pay_0"

            monkeypatch.undo()
            for _ in range(2):
                await subscription.resume(rehearsal.client, subscription.Period("club", FIRST, 1))
                assert isinstance(await end_of(recipe, 0, resume_count=1), Committed)
            with pytest.raises(ValueError, match="may be paid"):
                await subscription.resume(rehearsal.client, subscription.Period("club", FIRST, 1, resume_count=1))
            assert isinstance(await end_of(recipe, 1), Committed)

    monkeypatch.setattr(subscription, "charge", charge)
    run(main)
    assert charge_count(recipe) == 2


@pytest.mark.parametrize("is_declined", [False, True])
def test_cancellation_during_a_charge_allows_no_other(recipe, monkeypatch, is_declined):
    provider = Service("demo.SlowProvider", barrier=False, timeout=timedelta(minutes=5))
    charging = asyncio.Event()
    may_answer = asyncio.Event()
    answered = []

    @provider.step
    async def charge(payment: recipe.store.Payment) -> None:
        charging.set()
        await may_answer.wait()
        answered.append(payment)
        if is_declined:
            raise Rejected("declined", reason="DECLINED")

    async def main():
        async with subscribed(recipe, provider) as rehearsal:
            await charging.wait()
            cancelling = asyncio.create_task(recipe.subscription.cancel(recipe.client, "club"))
            await asyncio.sleep(10)
            assert not cancelling.done()

            may_answer.set()
            assert isinstance(await end_of(recipe, 0), Committed) is not is_declined
            await cancelling
            assert [saga.saga_id async for saga in rehearsal.client.list()] == ["club-period-0-0"]

    monkeypatch.setattr(recipe.subscription, "charge", charge)
    run(main)
    assert len(answered) == 1
