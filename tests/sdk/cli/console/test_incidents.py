"""The console during an incident: each form offers what works, each count leads to its items, and Stop stops.

With AMENDS_TEST_SCREENSHOTS=FOLDER, the tests capture the pages that they check.
"""

import asyncio
import os
import re
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import expect
from typer.testing import CliRunner

import amends
from amends import Committed, Rejected, Retry, RunningSaga, Saga, Service, TryLater
from amends._steps.refusals import OutcomeUnknownError
from amends.cli.app import app
from amends.cli.console.config import Config
from amends.cli.console.pages import sagas as saga_pages
from amends.cli.console.server import serve_console
from amends.cli.operator.connection import Connection
from amends.v1 import operator_service_pb2 as pb
from amends_coordinator.engine import waits
from amends_coordinator.grpc_api.servicers import listing
from tests.sdk.cli.console.browsing import confirm, follow
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import pause

pytestmark = [pytest.mark.console, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

ONCE = Retry(maximum_attempts=1, maximum_refusal_count=1)
HOUR = timedelta(hours=1)
PHONE = {"width": 390, "height": 800}


@dataclass
class Order:
    answer: str = "lost"


shop = Service("incidents.Shop", barrier=False)


def answer(order):
    if order.answer == "lost":
        raise OutcomeUnknownError("the reply was lost")
    if order.answer == "busy":
        raise TryLater("busy")
    if order.answer != "ok":
        raise Rejected("no", reason=order.answer)


@shop.step
async def charge(order: Order) -> None:
    answer(order)


@shop.step
async def issue(order: Order) -> str:
    answer(order)
    return "card"


@issue.lookup
async def find_card() -> str | None:
    return None  # Without a barrier, this does not prove that the call will never run.


@shop.saga(timeout=HOUR)
async def pay(saga: RunningSaga, order: Order) -> None:
    await saga.pivot("charge", charge(order), retry=ONCE)


@shop.saga(timeout=HOUR)
async def buy_card(saga: RunningSaga, order: Order) -> None:
    await saga.pivot("issue", issue(order), retry=ONCE)


@shop.saga(timeout=HOUR)
async def broken(saga: RunningSaga, order: Order) -> None:
    raise KeyError(order.answer)


paying = Saga("paying", input=Order)
paying.pivot("charge", charge(paying.input), retry=ONCE)
delivery = Saga("delivery", input=Order)
delivery.retriable("charge", charge(delivery.input), retry=ONCE)
quote = Saga("quote", input=Order)
quote.read_only("charge", charge(quote.input), retry=ONCE)
patient = Saga("patient", input=Order)
patient.read_only("charge", charge(patient.input))
basket = Saga("basket", input=Order)
basket.read_only("line", quote(basket.input))
approval = Saga("approval", input=Order)
approval.read_only("charge", charge(approval.input), retry=ONCE)
approval.wait_for("approved", Order, timeout=HOUR)
late = Saga("late", input=Order, timeout=timedelta(seconds=3))
late.pivot("charge", charge(late.input))


@asynccontextmanager
async def console_page(browser, address):
    async with serve_console(Config(coordinator=address, port=0)) as url:
        opened = await browser.new_page(base_url=url)
        yield opened
        await opened.close()


@pytest_asyncio.fixture(loop_scope="module")
async def client(tmp_path):
    async with amends.embedded(f"sqlite:///{tmp_path}/ledger.db", services=[shop]) as embedded:
        yield embedded


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser, client):
    async with console_page(browser, client.target) as opened:
        yield opened


@pytest_asyncio.fixture(loop_scope="module")
async def api(client):
    connection = Connection(client.target)
    yield connection
    await connection.close()


async def start(client, saga, count, answer="lost", **options):
    return [await client.start(saga, Order(answer), **options) for _ in range(count)]


async def park(client, saga, count, answer="lost"):
    handles = await start(client, saga, count, answer)
    async with asyncio.timeout(60):
        for handle in handles:
            while not (await handle.get()).attention_required:
                await pause()
    return handles


async def finish(client, saga, count, answer="lost", **options):
    handles = await start(client, saga, count, answer, **options)
    await asyncio.gather(*(handle.wait() for handle in handles))
    return handles


async def open_count(client):
    return (await client.count(attention_required=True)).attention_required


async def shows(page, text, name=""):
    """Wait for a text. With a name, also check that the page fits a phone."""
    await expect(page.locator("main")).to_contain_text(text)
    wide = page.viewport_size
    for size in (PHONE, wide) if name else ():
        await page.set_viewport_size(size)
        assert await page.evaluate("document.documentElement.scrollWidth") <= size["width"]
        if folder := os.environ.get("AMENDS_TEST_SCREENSHOTS"):
            await page.screenshot(path=Path(folder, f"{name}-{size['width']}.png"), full_page=True)


async def answers(page):
    return await page.get_by_role("radio").evaluate_all("all => all.map(radio => radio.value)")


async def test_stop_works_while_the_coordinator_restarts(browser, tmp_path):
    ledger_url = f"sqlite:///{tmp_path}/ledger.db"
    async with amends.embedded(ledger_url, services=[shop]) as client:
        await park(client, paying, 20)

    first_run = in_process_coordinator(tmp_path, ledger_url=ledger_url)
    address = (await first_run.__aenter__()).address
    async with console_page(browser, address) as page:
        try:
            await page.goto("/dead-letters/resolve")
            await page.get_by_role("radio", name="Did not happen").check()
            await page.get_by_label("Rate").fill("0.5")
            await confirm(page, "Start bulk resolve")
            await shows(page, re.compile(r"[1-9] of 20"))
        finally:
            await first_run.__aexit__(None, None, None)

        await page.get_by_role("button", name="Stop").click()
        await shows(page, "Stopped", "stopped")
        applied_count = int(await page.locator("dd").first.inner_text())

        async with in_process_coordinator(tmp_path, ledger_url=ledger_url, port=address.rpartition(":")[2]) as node:
            # The reply to one command may have been lost as the coordinator stopped.
            assert 20 - applied_count - await open_count(node.client) in (0, 1)


async def test_bulk_form_offers_happened_unless_it_needs_a_response(client, page):
    handles = await park(client, pay, 2)
    await park(client, buy_card, 1)

    await page.goto("/dead-letters?definition=buy_card")
    await follow(page, "Resolve group")
    await shows(page, "needs each call's own response", "resolve-needs-response")
    assert await answers(page) == ["did-not-happen"]

    await page.goto("/dead-letters?definition=pay")
    await follow(page, "Resolve group")
    assert await answers(page) == ["happened", "did-not-happen"]
    await page.get_by_role("radio", name="Happened").check()
    await confirm(page, "Start bulk resolve")
    await shows(page, "Finished")
    for handle in handles:
        assert isinstance(await handle.wait(), Committed)

    await page.goto("/dead-letters/resolve?definition=pay")
    await shows(page, "No open dead letter matches", "emptied")
    await expect(page.locator("main button")).to_have_count(0)


async def test_bulk_retry_leaves_out_timeouts_and_names_a_hold(client, page, api):
    await park(client, late, 3, "busy")
    await park(client, paying, 2)
    await api.call(api.operator.PlaceHold, pb.PlaceHoldRequest(scope="SCOPE_DEFINITION", target="paying", reason="x"))

    await page.goto("/dead-letters")
    await shows(page, "Timed out", "dead-letters")
    await expect(page.get_by_role("link", name="Retry group")).to_have_count(1)
    await follow(page, "Retry all")
    await shows(page, "Retry 2 dead letters?")
    await shows(page, "Left out: 3 dead letters", "retry-all")
    await confirm(page, "Start bulk retry")
    await shows(page, "2 of 2")
    await expect(page.locator("h1 .badge")).to_have_text("Held")
    await shows(page, "wait behind the hold on definition paying", "held-run")

    await page.goto("/dead-letters/retry")
    await shows(page, "nothing to retry", "nothing-to-retry")
    await page.goto("/dead-letters/resolve")
    await shows(page, "Close the dead letters", "close-all")
    await expect(page.locator("main")).not_to_contain_text("roll")


async def test_cli_leaves_out_timeouts_and_predicts_refusals(client):
    await park(client, late, 1, "busy")
    await park(client, buy_card, 2)

    async def cli(command):
        words = ["deadletter", *command.split(), "--reason", "test", "--coordinator", client.target]
        return (await asyncio.to_thread(CliRunner().invoke, app, words)).output

    assert "2 of 3 checked would be refused" in await cli("resolve-all happened --dry-run")
    assert "would be refused" not in await cli("resolve-all did-not-happen --dry-run")
    output = await cli("retry-all")
    assert "left out: 1 dead letters without a call" in output
    assert "2 retried, 0 already closed, 0 refused" in output


async def test_changed_selection_has_an_error_that_agrees_with_its_form(client, page, api):
    closed, *_ = await park(client, paying, 5)
    await page.goto("/dead-letters/resolve")
    await page.get_by_role("radio", name="Happened").check()

    letter_id = (await closed.get()).dead_letters[0].dead_letter_id
    request = pb.ResolveDeadLetterRequest(dead_letter_id=letter_id, resolution="RESOLUTION_HAPPENED", reason="paid")
    await api.call(api.operator.ResolveDeadLetter, request)
    await park(client, paying, 1)
    await confirm(page, "Start bulk resolve")

    await expect(page.get_by_role("alert")).to_contain_text("Some of these 5 dead letters are new")
    await shows(page, "Resolve 5 dead letters?", "changed")
    assert await open_count(client) == 5

    await page.get_by_label("I have reviewed the new selection of 5").check()
    await confirm(page, "Start bulk resolve")
    await shows(page, "5 of 5")

    await page.goto("/audit?words=resolve+HAPPENED")
    await expect(page.locator("tbody tr")).to_have_count(6)


async def test_given_up_orders_have_one_figure_from_the_overview_to_the_run(client, page):
    await finish(client, quote, 10)
    await finish(client, basket, 3)

    await page.goto("/")
    await page.get_by_role("link", name="13 given up").click()
    await shows(page, "13 sagas match")
    await follow(page, "Rerun matching")
    await shows(page, "Rerun 13 sagas?")
    await confirm(page, "Start bulk rerun")

    await shows(page, "13 of 13")
    await expect(page.locator("h1 .badge")).to_have_text("Finished")


async def test_saga_that_cannot_be_rerun_is_cleared_by_an_abort(client, page):
    (handle,) = await finish(client, approval, 1)
    await page.goto("/")
    await shows(page, "A rerun or an abort clears each one")

    await page.goto(f"/sagas/{handle.saga_id}")
    await shows(page, "If it is not wanted any more, abort it", "no-rerun")
    await follow(page, "Abort")
    await confirm(page, "Abort saga")
    await expect(page.get_by_role("link", name="Abort", exact=True)).to_have_count(0)

    await page.goto("/")
    await shows(page, "All clear")


async def test_every_count_on_the_overview_leads_to_exactly_its_items(client, page, api, monkeypatch):
    monkeypatch.setattr(waits, "NOTICEABLE_US", 0)
    rerun, aborted, *_ = await finish(client, quote, 5)
    await aborted.abort("cancelled")
    await api.call(api.operator.RerunSaga, pb.RerunSagaRequest(saga_id=rerun.saga_id, reason="again"))
    await client.handle(quote, f"{rerun.saga_id}~re-run").wait()
    await finish(client, basket, 2)
    await finish(client, quote, 3, "DECLINED")
    await finish(client, quote, 2, "ok")
    for count, reason in enumerate(("LOCKED", "CLOSED", "UNKNOWN_ADDRESS", "TOO_HEAVY"), start=1):
        await park(client, delivery, count, reason)
    for target in "abcd":
        await api.call(api.operator.PlaceHold, pb.PlaceHoldRequest(scope="SCOPE_DEFINITION", target=target, reason="x"))
    await start(client, patient, 3, "busy")
    await start(client, broken, 2)

    await page.goto("/")
    await shows(page, "holds up 3 sagas")
    await shows(page, "broken fails in 2 sagas", "overview")
    counts = await page.evaluate(COUNTS)

    assert len(counts) == 17
    for count, url in counts:
        await page.goto(url)
        rows = page.locator("main .card.scroll").last.locator("tbody tr")
        assert await rows.count() == count, url


COUNTS = r"""() => {
    const number = (text) => Number(text.match(/\d+/)?.[0] ?? NaN);
    const links = [...document.querySelectorAll(".attention a[data-state], a.badge")]
        .map((link) => [number(link.firstChild.textContent), link.href]);
    const tiles = [...document.querySelectorAll(".tiles a")]
        .map((tile) => [number(tile.querySelector("b").textContent), tile.href]);
    const rows = [...document.querySelectorAll("td .button:first-child")]
        .map((button) => [number(button.closest("tr").cells[0].textContent), button.href]);
    return [...links, ...tiles, ...rows].filter(([count]) => !Number.isNaN(count));
}"""
"""Lists each count of the overview with the URL of its link."""


async def test_list_counts_a_batch_and_aborts_what_its_form_showed(client, page, monkeypatch):
    batch = {"labels": {"order": "7"}}
    await finish(client, quote, 2, "ok", **batch)
    await finish(client, quote, 1, "DECLINED", **batch)
    waiting = await start(client, approval, 3, "ok", **batch)
    (other,) = await start(client, approval, 1, "ok")

    monkeypatch.setattr(saga_pages, "PAGE_SIZE", 2)
    await page.goto("/sagas?label=order=7")
    await shows(page, "6 sagas match 2 committed · 1 compensated · 3 unfinished", "count")
    monkeypatch.setattr(listing, "COUNT_BATCH", 4)
    await page.reload()
    await shows(page, "4+ sagas match")

    await follow(page, "Abort matching")
    await shows(page, "Abort 4 sagas?", "abort-matching")
    (newer,) = await start(client, approval, 1, "ok", **batch)
    await confirm(page, "Start bulk abort")
    await shows(page, "4 of 4", "abort-run")

    assert [(await handle.get()).abort_requested for handle in (*waiting, other, newer)] == [True] * 3 + [False] * 2
    for url in ("/aborts/new", "/aborts/new?label=", "/aborts/new?definition=+", "/aborts/new?lable=order=7"):
        assert (await page.goto(url)).status == 400


async def test_audit_filter_matches_the_starts_of_words(client, page, api):
    await api.call(api.operator.PlaceHold, pb.PlaceHoldRequest(scope="SCOPE_EVERYTHING", reason="refunded in Canada"))
    await api.call(api.operator.ReleaseHold, pb.ReleaseHoldRequest(scope="SCOPE_EVERYTHING", reason="UNDONE_BY_HAND"))

    for words, count in (("ada", 0), ("canada refund", 1), ("undone-by-hand", 1), ("hold", 2), ("placehold", 1)):
        await page.goto(f"/audit?words={words}")
        assert await page.locator("tbody tr").count() == count, words

    await page.get_by_label("Saga", exact=True).fill("order 7")
    await page.keyboard.press("Enter")
    await shows(page, "is not a saga id", "audit")
    await expect(page.get_by_label("Saga", exact=True)).to_have_value("order 7")


async def test_phone_has_a_menu_with_large_links(page):
    await page.set_viewport_size(PHONE)
    await page.goto("/")
    assert (await page.locator("aside").bounding_box())["height"] < 50

    await page.get_by_role("button", name="Menu").click()
    if folder := os.environ.get("AMENDS_TEST_SCREENSHOTS"):
        await page.screenshot(path=Path(folder, "menu-390.png"))
    heights = await page.locator("aside nav a").evaluate_all("all => all.map(link => link.offsetHeight)")
    assert min(heights) >= 44

    await follow(page, "Audit log")
    await expect(page.locator("h1")).to_have_text("Audit log")
