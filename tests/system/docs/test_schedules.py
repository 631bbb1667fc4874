"""Runs the recipes for schedules and subscriptions on virtual time."""

import asyncio
import importlib
import sys
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace

import pytest
from sqlalchemy import create_engine, text

from amends import Committed, TryLater, barrier, outbox
from amends.testing import NoFault, Rehearsal, monotonic, run
from billing import schedule
from tests.support.docs.pages import DOCS, named_files

pytestmark = pytest.mark.virtual_time

DAY_S = 86_400
FIRST = datetime(2100, 1, 1, 1, tzinfo=UTC)
RARE_POLLS = outbox.RelayOptions(poll_interval=timedelta(days=30), lease=timedelta(days=900))


@pytest.fixture(scope="module")
def modules(tmp_path_factory):
    """Import the page's files, and free their module names for other tests afterwards."""
    folder = tmp_path_factory.mktemp("recipes")
    files = named_files(DOCS / "guides" / "schedules.md")
    names = ("reports", "subscription")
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
    engine = create_engine(f"sqlite:///{tmp_path}/club.db")
    modules.subscription.sessions.configure(bind=engine)
    with engine.begin() as connection:
        for table in modules.subscription.TABLES:
            connection.execute(text(table))
        connection.execute(text("INSERT INTO subscription VALUES ('club', 'visa', 900, true, 0, 0)"))
        barrier.TABLES.create_all(connection)
        outbox.TABLES.create_all(connection)
    yield modules
    engine.dispose()


async def run_for(days, *loops):
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.gather(*loops), days * DAY_S)


def started_ticks(begin, *, days, catch_up_hours=1, outage_s=0, cron="30 2 * * *"):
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
        await run_for(days, schedule.run_schedule(start, cron, **options))

    run(main, longest=timedelta(days=4))
    return started


@pytest.mark.sampled(1)
@pytest.mark.parametrize("cron", ["15 30 2 * * *", "30 2 * * *"])
def test_a_daily_tick_starts_once_when_the_clocks_change(cron):
    assert started_ticks("2025-03-29", days=3, cron=cron) == [(29, "01:30"), (30, "01:00"), (31, "00:30")]
    assert started_ticks("2025-10-25", days=3, cron=cron) == [(25, "00:30"), (26, "00:30"), (27, "01:30")]


def test_ticks_with_seconds_begin_within_a_minute_and_cross_the_repeated_hour():
    after_s = datetime.fromisoformat("2025-10-26T00:59:20Z").timestamp()
    ticks = schedule.ticks("*/20 * * * * *", "Europe/Berlin", after_s)
    assert [next(ticks).timestamp() - after_s for _ in range(4)] == [20, 40, 60, 80]


def test_a_schedule_without_catch_up_starts_each_new_tick():
    assert started_ticks("2025-01-10", days=2, catch_up_hours=0) == [(10, "01:30"), (11, "01:30")]


def test_missed_ticks_within_the_window_start_oldest_first():
    assert started_ticks("2025-01-10", days=1, catch_up_hours=48) == [(8, "00:00"), (9, "00:00"), (10, "01:30")]


def test_a_start_is_retried_until_its_window_ends(caplog):
    assert started_ticks("2025-01-10", days=2, outage_s=DAY_S + 2 * 3_600) == [(11, "02:00")]
    assert "skipped the tick 2025-01-10" in caplog.text


def test_two_workers_and_a_changed_input_start_each_day_once(recipe, monkeypatch, capsys, caplog):
    reports = recipe.reports

    async def main():
        async with Rehearsal({"store": [reports.reports]}) as rehearsal:
            on_virtual_time = partial(reports.run_schedule, clock=lambda: rehearsal.now.timestamp())  # noqa: PLW0108 - `now` changes
            monkeypatch.setattr(reports, "run_schedule", on_virtual_time)
            await run_for(1, reports.send_reports(rehearsal.client), reports.send_reports(rehearsal.client))

            report = reports.report
            monkeypatch.setattr(reports, "report", lambda title: report(title.upper()))
            await run_for(1, reports.send_reports(rehearsal.client))

    run(main)
    assert capsys.readouterr().out == "Report for 2099-12-31\nReport for 2100-01-01\nREPORT FOR 2100-01-02\n"
    assert "the tick" not in caplog.text


@asynccontextmanager
async def subscribed(recipe, first=FIRST, months=1, **options):
    subscription = recipe.subscription
    async with Rehearsal({"store": [recipe.reports.reports, subscription.renewals]}, **options) as rehearsal:
        recipe.client = rehearsal.client
        with recipe.subscription.sessions.begin() as session:
            subscription.start(session, subscription.Period("club", first, months))
        async with outbox.Relay(recipe.subscription.sessions, client=rehearsal.client, options=RARE_POLLS):
            yield rehearsal


async def end_of(recipe, number):
    await asyncio.sleep(1)  # The relay delivers the start.
    handle = recipe.client.handle(recipe.subscription.renewal, f"club-period-{number}")
    return await handle.wait()


def charge_count(recipe):
    with recipe.subscription.sessions() as session:
        return session.scalar(text("SELECT count(*) FROM payment"))


def set_card(recipe, card):
    sql = "UPDATE subscription SET card = :card, revision = revision + 1 RETURNING revision"
    with recipe.subscription.sessions.begin() as session:
        return session.scalar(text(sql), {"card": card})


async def send_card(recipe, saga_id, card):
    revision = set_card(recipe, card)
    await recipe.client.signal(saga_id, recipe.subscription.card_updated, revision, event_id=str(revision))


@pytest.mark.parametrize(
    ("months", "dates"), [(1, ["2104-01-31", "2104-02-29", "2104-03-31"]), (12, ["2104-01-31", "2105-01-31"])]
)
def test_periods_follow_the_calendar_of_a_leap_year(recipe, months, dates):
    first = datetime(2104, 1, 31, tzinfo=UTC)

    async def main():
        async with subscribed(recipe, first=first, months=months, start_time=first) as rehearsal:
            for number, date in enumerate(dates):
                await asyncio.sleep(1)
                await rehearsal.settled(f"club-period-{number}")
                assert isinstance(await end_of(recipe, number), Committed)
                assert str(rehearsal.now.date()) == date

    run(main)
    assert charge_count(recipe) == len(dates)


def test_a_new_card_is_charged_at_once_and_four_declines_end_the_chain(recipe):
    async def main():
        set_card(recipe, "expired")
        async with subscribed(recipe) as rehearsal:
            await asyncio.sleep(4 * DAY_S)
            await send_card(recipe, "club-period-0", "visa")
            assert isinstance(await end_of(recipe, 0), Committed)
            assert str(rehearsal.now.date()) == "2100-01-05"

            await asyncio.sleep(DAY_S)
            for _ in range(3):  # Early signals must spend no retry.
                await send_card(recipe, "club-period-1", "expired")
            await end_of(recipe, 1)
            assert str(rehearsal.now.date()) == "2100-02-16"

    run(main)
    assert charge_count(recipe) == 1


def test_a_customer_has_three_days_to_replace_their_card_after_an_outage(recipe):
    async def main():
        set_card(recipe, "expired")
        async with subscribed(recipe) as rehearsal:
            await asyncio.sleep(9.1 * DAY_S)
            rehearsal.kill(restart_after=timedelta(days=40))
            await asyncio.sleep(42.9 * DAY_S)
            set_card(recipe, "visa")
            await end_of(recipe, 0)

    run(main, longest=timedelta(days=60))
    assert charge_count(recipe) > 0


class ChangeBefore(NoFault):
    """Changes the subscription after its bill was read, and before a step gets that bill."""

    def __init__(self, recipe, step, assignment):
        self.sessions = recipe.subscription.sessions
        self.step = step
        self.sql = f"UPDATE subscription SET {assignment}, revision = revision + 1"

    async def call(self, site, send):
        if site.step == self.step:
            with self.sessions.begin() as session:
                session.execute(text(self.sql))
        return await send()


@pytest.mark.parametrize(
    ("card", "step", "assignment", "amounts"),
    [
        ("visa", "pay", "cents = 500", [500]),
        ("visa", "pay", "active = false", []),
        ("expired", "suspend", "card = 'visa'", [900]),
    ],
)
def test_an_outdated_bill_has_no_effect(recipe, card, step, assignment, amounts):
    async def main():
        set_card(recipe, card)
        async with subscribed(recipe, fault=ChangeBefore(recipe, step, assignment)):
            await end_of(recipe, 0)

    run(main)
    with recipe.subscription.sessions() as session:
        assert list(session.scalars(text("SELECT cents FROM payment"))) == amounts


def test_other_sagas_of_a_period_do_not_pay_again(recipe):
    async def main():
        async with subscribed(recipe) as rehearsal:
            for _ in ("beside the first saga", "after it"):
                await rehearsal.run(recipe.subscription.renewal(recipe.subscription.Period("club", FIRST, 1)))

    run(main)
    assert charge_count(recipe) == 1


def test_a_yearly_renewal_survives_forty_days_without_a_coordinator(recipe):
    async def main():
        async with subscribed(recipe, months=12) as rehearsal:
            await asyncio.sleep(364 * DAY_S)
            rehearsal.kill(restart_after=timedelta(days=40))
            await asyncio.sleep(41 * DAY_S)

    run(main, longest=timedelta(days=500))
    assert charge_count(recipe) == 2


def test_a_payment_that_is_given_up_counts_as_no_decline(recipe, monkeypatch):
    def fail(*_):
        raise TryLater("the database is down", timedelta(hours=1))

    async def main():
        async with subscribed(recipe):
            monkeypatch.setattr(recipe.subscription, "start", fail)
            await asyncio.sleep(2 * DAY_S)
            monkeypatch.undo()
            await asyncio.sleep(DAY_S / 2)

    run(main)
    assert charge_count(recipe) == 1
