"""Runs the guide's schedules and its recipe for subscriptions on virtual time."""

import asyncio
import importlib
import sys
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from sqlalchemy import create_engine, text

from amends import Committed, TryLater, barrier, outbox
from amends.testing import NoFault, Rehearsal, run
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
    names = ("reports", "tenants", "digests", "test_nights", "subscription")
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


def test_the_rehearsal_runs_both_schedules(modules, capsys):
    modules.test_nights.test_two_nights()

    reports = [f"Report for 2100-01-0{day}" for day in (1, 2)]
    books = [f"Books of {tenant} for 2100-01-0{day}" for tenant in ("acme", "globex") for day in (1, 2)]
    assert sorted(capsys.readouterr().out.splitlines()) == [*books, *reports]


def test_a_customer_who_moves_the_hour_gets_one_digest(modules, capsys):
    digests = modules.digests

    async def main():
        async with Rehearsal({"office": [modules.reports.reports, digests.digests]}, schedules=True) as rehearsal:
            await digests.save_settings(rehearsal.client, "acme", 8, "Europe/Berlin")
            await asyncio.sleep(DAY_S / 2)
            await digests.save_settings(rehearsal.client, "acme", 20, "Europe/Berlin")
            await asyncio.sleep(DAY_S / 2)

    run(main)
    assert capsys.readouterr().out.count("Digest of acme for 2100-01-01") == 1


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
