"""The pages of schedules and kept signals in Chromium, with sign-in and two nodes on PostgreSQL."""

import asyncio
import os
import re
from datetime import UTC, date, datetime, timedelta
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import expect

from amends import ParticipantServer, Rejected, RunningSaga, Schedule, Service, Signal
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from tests.sdk.cli.console.browsing import confirm, follow, shows_markup_as_text, sign_in
from tests.sdk.cli.console.site import MARKUP, ConsoleSite, submit
from tests.support.waiting import pause

pytestmark = [pytest.mark.console, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

HOUR = timedelta(hours=1)
LAST_TICK = datetime.now(UTC) - 12 * HOUR
LAST_DAY = LAST_TICK.date()
CRON = f"0 {LAST_TICK.hour} * * *"
"""Its tick is half a day away, so none comes during a test."""
TENANTS = ["acme", "bolt", "Müller und Söhne", MARKUP]

office = Service("browsed.Office", barrier=False)
delivered = Signal("delivered", str)
reconciled = []


@office.step(read_only=True)
async def tenants() -> list[str]:
    return TENANTS


@office.step
async def close_books(tenant: str) -> None:
    reconciled.append(tenant)
    raise Rejected("the bank has no statement")


@office.saga(timeout=HOUR, schedule=Schedule(CRON, "UTC", for_each=tenants))
async def reconcile(saga: RunningSaga, tenant: str) -> None:
    await saga.pivot(close_books(tenant))


@office.saga(timeout=HOUR, schedule=Schedule(CRON, "UTC", overlap=False, catch_up=HOUR))
async def report(saga: RunningSaga, day: date) -> None: ...


@office.saga(timeout=HOUR)
async def digest(saga: RunningSaga, customer: str) -> None: ...


@office.saga(timeout=HOUR, signals=[delivered])
async def parcel(saga: RunningSaga, number: str) -> str:
    return (await saga.receive(delivered, key=number)).value


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory, ledger_databases):
    """The worker and the client use the first node, and the console uses the second."""
    site = ConsoleSite(tmp_path_factory.mktemp("office"))
    database = ledger_databases.take()
    site.settings["ledger_url"] = ledger_databases.server.url(database)

    async with site.coordinator(), site.client("operator") as site.sagas:
        own = site.credentials("operator", "vault")
        server = ParticipantServer(
            "office", coordinator=site.address, credentials=own, server_credentials=own.for_server(), stop_grace_s=0
        )
        server.add(office)
        async with server, site.coordinator():
            await server.announced()
            async with serve_console(Config(coordinator=site.address, port=0, credentials=site.files())) as site.url:
                yield site
    ledger_databases.give_back(database)


def row(page, text):
    return page.get_by_role("row").filter(
        has=page.locator("td:first-child, td:nth-child(2)").get_by_text(text, exact=True)
    )


async def choose(page, text, command):
    await row(page, text).get_by_role("link", name=command, exact=True).click()


async def reload_until(page, locator):
    """A list refreshes itself only every five seconds."""
    async with asyncio.timeout(60):
        while not await locator.count():
            await pause(0.3)
            await page.reload()


async def capture(page, name):
    """Check that the page fits a phone, and save it at both widths if `AMENDS_TEST_SCREENSHOTS` names a folder."""
    for width in (390, 1200):
        await page.set_viewport_size({"width": width, "height": 664})
        assert await page.evaluate("document.documentElement.scrollWidth") <= width
        if folder := os.environ.get("AMENDS_TEST_SCREENSHOTS"):
            await page.screenshot(path=Path(folder, f"{width}-{name}.png"), full_page=True)


async def count_periods(page, first, last):
    await page.get_by_label("From").fill(str(first))
    await page.get_by_label("To", exact=True).fill(str(last))
    await page.get_by_role("button", name="Count the periods").click()


async def test_night_on_which_every_tenant_failed_leads_to_its_sagas_and_runs_again_once(page, site):
    await sign_in(page, site, "operator", "/schedules")
    await choose(page, "reconcile", "Backfill")
    await count_periods(page, LAST_DAY, LAST_DAY)
    await confirm(page, "Backfill")
    await reload_until(page, page.get_by_text("4 of 4 failed"))

    await row(page, "reconcile").get_by_role("link", name=str(LAST_DAY)).click()
    await expect(page.locator("tbody [data-state=COMPENSATED]")).to_have_count(len(TENANTS))
    await expect(page.get_by_text("Key: Müller und Söhne")).to_be_visible()
    await shows_markup_as_text(page)
    await capture(page, "night")

    await page.goto("/schedules")
    await choose(page, "reconcile", "Run")
    await page.get_by_label(f"Run reconcile-{LAST_DAY} again").check()
    await capture(page, "run")
    form_url = page.url
    again_id = await page.get_by_label(f"Run reconcile-{LAST_DAY} again").get_attribute("value")
    await confirm(page, "Run now")
    await reload_until(page, page.get_by_text("4 of 4 failed").nth(1))

    await page.go_back()
    await page.reload()
    await expect(page.get_by_label(f"Run reconcile-{LAST_DAY} again")).to_have_count(0)
    async with site.http("operator") as client:
        assert "Nothing was queued" in (await submit(client, form_url, saga_id=again_id, reason="twice")).text
    assert sorted(reconciled) == sorted(2 * TENANTS)

    await page.goto("/schedules")
    await choose(page, "reconcile", "Keys")
    await expect(row(page, "Müller und Söhne")).to_contain_text("Compensated")
    await shows_markup_as_text(page)
    await capture(page, "tenants")


async def test_backfill_names_the_wrong_field_and_counts_its_periods(page, site):
    first_day = LAST_DAY - timedelta(days=7)
    await sign_in(page, site, "operator", "/schedules")
    await choose(page, "report", "Backfill")

    for first, last, message in (
        (" ", " ", "From is required"),
        (LAST_DAY, first_day, "To: .*before"),
        ("2999-01-01", "2999-01-02", "From: .*future"),
        (first_day, MARKUP, "To: .*not a date"),
    ):
        await count_periods(page, first, last)
        await expect(page.get_by_role("alert")).to_contain_text(re.compile(message))
    await capture(page, "range")

    await count_periods(page, first_day, LAST_DAY)
    await expect(page.get_by_role("heading", name="Backfill 8 periods of report?")).to_be_visible()
    await capture(page, "backfill")
    await confirm(page, "Backfill")

    await expect(page.get_by_role("status")).to_contain_text("Queued 8 periods")
    await reload_until(page, row(page, "report").get_by_text("Committed").nth(7))


async def test_operator_finds_pauses_runs_and_deletes_the_schedule_of_one_customer(page, site):
    for customer in ("acme", MARKUP):
        await site.sagas.put_schedule(digest, customer, Schedule(CRON, "UTC", catch_up=HOUR))
    await sign_in(page, site, "operator", "/schedules")
    await capture(page, "schedules")
    await follow(page, "2 keys with their own schedule")

    await choose(page, MARKUP, "Pause")
    await expect(page.get_by_text("the missed periods of the last 1 h")).to_be_visible()
    await capture(page, "pause")
    await confirm(page, "Pause")
    await expect(row(page, MARKUP)).to_contain_text("Paused")
    await expect(row(page, MARKUP).locator("time")).to_have_count(0)
    await shows_markup_as_text(page)
    await capture(page, "customer")

    await follow(page, "All keys")
    await expect(row(page, "acme")).not_to_contain_text("Paused")
    await choose(page, MARKUP, "Resume")
    await capture(page, "resume")
    await confirm(page, "Resume")
    await expect(row(page, MARKUP)).not_to_contain_text("Paused")

    await page.get_by_label("Key").fill(" acme ")
    await page.get_by_role("button", name="Find").click()
    await choose(page, "acme", "Run")
    await expect(page.get_by_role("radio")).to_have_count(1)  # No period has run, so none can run again.
    await page.get_by_label(re.compile(r"Start digest-\S+-acme")).check()
    await confirm(page, "Run now")
    await reload_until(page, row(page, "acme").get_by_text("Committed"))

    await choose(page, "acme", "Delete")
    await capture(page, "delete")
    await confirm(page, "Delete")
    await expect(row(page, MARKUP)).to_be_visible()
    await expect(row(page, "acme")).to_have_count(0)


async def test_operator_redirects_one_kept_signal_and_discards_another(page, site):
    waiting = await site.sagas.start(parcel("TRACK-1"), saga_id="parcel-1")
    await site.sagas.signal(parcel, delivered, MARKUP, key="TRACK-I", event_id="1")
    await site.sagas.signal(parcel, delivered, "nobody", key="TRACK-2", event_id="2")
    await sign_in(page, site, "operator", "/signals")
    await shows_markup_as_text(page)
    await capture(page, "signals")

    await choose(page, "TRACK-I", "Redirect")
    await page.get_by_label("Key").fill("TRACK-1 ")
    await confirm(page, "Redirect signal")
    assert await waiting.result() == MARKUP

    await choose(page, "TRACK-2", "Discard")
    await confirm(page, "Discard signal")
    await expect(row(page, "TRACK-2")).to_have_count(0)


async def test_viewer_reads_both_pages_and_can_send_no_command(page, site):
    await site.sagas.put_schedule(digest, "viewed", Schedule(CRON, "UTC"))
    await site.sagas.signal(parcel, delivered, "porch", key="TRACK-3", event_id="3")
    await sign_in(page, site, "viewer", "/schedules")

    for path, text in (
        ("/schedules", "report"),
        ("/schedules?name=digest", "viewed"),
        ("/signals?key=TRACK-3", "TRACK-3"),
    ):
        await page.goto(path)
        await expect(row(page, text)).to_be_visible()
        await expect(page.locator("td .actions, a:text('Discard matching')")).to_have_count(0)

    commands = [
        f"/schedules/{verb}?name=digest&key=viewed" for verb in ("pause", "resume", "run", "backfill", "delete")
    ]
    async with site.http("viewer") as client:
        for path in (*commands, "/signals/redirect", "/signals/discard", "/signals/discard-matching?key=TRACK-3"):
            assert (await submit(client, path, reason="curious")).status_code == 403
    assert await site.sagas.delete_schedule(digest, "viewed")
