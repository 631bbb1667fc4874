"""Every page and form on a phone's screen, with a PostgreSQL ledger that also holds sagas from three days ago.

The tests share one deployment, and none changes what another reads. With AMENDS_TEST_SCREENSHOTS=FOLDER, they capture
each page at a phone's and at a desk's width.
"""

import asyncio
import re
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from types import SimpleNamespace

import pytest
import pytest_asyncio
from playwright.async_api import expect

from amends import ParticipantServer, Rejected, Retry, RunningSaga, Saga, Schedule, Service, Signal, TryLater
from amends.cli.console import app, search
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_service_pb2 import CommitSagaRequest, OpenSagaRequest
from amends_coordinator.engine.cluster.clock import LedgerClock
from tests.sdk.cli.console.browsing import CUT_OFF, DESK, PHONE, confirm, fits, follow
from tests.support.scenarios.coordinator import in_process_coordinator

pytestmark = [pytest.mark.console, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

AGE_US = 3 * 86_400 * 10**6
LONG_ID = "order-" + "7" * 60
LETTER = f"letter={LONG_ID}/reserve/compensation/1"
REFUSAL = "the warehouse has already handed this parcel to the carrier, so it cannot be released"

VIEWS = {
    "/": "/?period=7d",
    "/sagas": "/sagas",
    "/sagas/{id}": f"/sagas/{LONG_ID}",
    "/dead-letters": "/dead-letters",
    "/signals": "/signals",
    "/schedules": "/schedules",
    "/holds": "/holds",
    "/definitions": "/definitions",
    "/definitions/{name}": "/definitions/order",
    "/participants": "/participants",
    "/nodes": "/nodes",
    "/audit": "/audit",
}
FORMS = {
    "/sagas/{id}/abort": "/sagas/asking/abort",
    "/sagas/{id}/mark-checked": "/sagas/unproven/mark-checked",
    "/sagas/{id}/signal": "/sagas/asking/signal?step=approved",
    "/sagas/{id}/retry": f"/sagas/{LONG_ID}/retry?{LETTER}",
    "/sagas/{id}/resolve": f"/sagas/{LONG_ID}/resolve?{LETTER}",
    "/sagas/{id}/rerun": "/sagas/declined/rerun",
    "/sagas/{id}/retry-saga": "/sagas/busy/retry-saga",
    "/retries/new": "/retries/new?definition=order",
    "/aborts/new": "/aborts/new?definition=order",
    "/reruns/new": "/reruns/new?state=compensated&definition=order",
    "/dead-letters/retry": "/dead-letters/retry",
    "/dead-letters/resolve": "/dead-letters/resolve",
    "/signals/redirect": "/signals/redirect?id={kept_id}",
    "/signals/discard": "/signals/discard?id={kept_id}",
    "/signals/discard-matching": "/signals/discard-matching?until=now",
    "/schedules/pause": "/schedules/pause?name=stocktake",
    "/schedules/resume": "/schedules/resume?name=review&key=acme",
    "/schedules/run": "/schedules/run?name=stocktake",
    "/schedules/backfill": "/schedules/backfill?name=stocktake&first=2016-01-01&last=2020-12-31",
    "/schedules/delete": "/schedules/delete?name=review&key=acme",
    "/holds/new": "/holds/new",
    "/holds/release": "/holds/release?scope=DEFINITION&target=returns",
}
BULK_RUN_ROUTES = {"/jobs/{id}", "/jobs/{id}/stop"}
"""These need a run, so the test of a bulk run visits them."""

CONTENT_TOP = "document.querySelector('main :is(tbody tr, .attention, dl)').getBoundingClientRect().top"


@dataclass
class Order:
    item: str


shop = Service("phone.v1.WarehouseAndPaymentsService", barrier=False)
approved = Signal("approved", bool)


@shop.step
async def reserve(order: Order) -> Order:
    if order.item == "busy":
        raise TryLater("the warehouse is busy", timedelta(hours=1))
    return Order(f"reserved {order.item}")


@reserve.compensate
async def release(order: Order, reserved: Order | None) -> None:
    if order.item == "shipped":
        raise Rejected(REFUSAL, reason="SHIPPED")


@shop.step
async def charge(order: Order) -> None:
    raise Rejected("the card has expired", reason="CARD_EXPIRED")


@shop.saga(timeout=timedelta(days=30), signals=[approved])
async def review(saga: RunningSaga, key: str) -> bool:
    return (await saga.receive(approved)).value


@shop.saga(timeout=timedelta(hours=1), schedule=Schedule("0 0 29 2 *", zone="Europe/Berlin"))
async def stocktake(saga: RunningSaga) -> None:
    await saga.sleep("count", timedelta(seconds=1))


order = Saga("order", input=Order, timeout=timedelta(days=30))
order.step(
    "reserve",
    reserve(order.input),
    retry=Retry(maximum_delay=timedelta(hours=1), total_timeout=timedelta(days=9)),
    compensation_retry=Retry(maximum_refusal_count=1),
)
order.pivot("charge", charge(order.input))
order.read_only("notify", charge(order.input))


@asynccontextmanager
async def deployment(folder, ledger_url):
    async with in_process_coordinator(folder, ledger_url=ledger_url, connect_gate_s=20) as node:
        server = ParticipantServer("shop", coordinator=node.address, stop_grace_s=0)
        server.add(shop)
        async with server:
            await server.announced()
            yield node


async def add_old_sagas(folder, ledger_url):
    """A node of a shared ledger follows the database's clock. This one reads it as three days earlier."""
    synchronize = LedgerClock.synchronize
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LedgerClock, "synchronize", lambda clock, now, began_s: synchronize(clock, now - AGE_US, began_s))
        async with deployment(folder, ledger_url) as node:
            await node.client.run(order, Order("lamp"), saga_id="old-declined")
            await node.client.run(order, Order("shipped"), saga_id="old-stuck")


async def add_new_sagas(node):
    await node.client.run(order, Order("lamp"), saga_id="declined", labels={"customer": "acme/eu"})
    await node.client.run(order, Order("shipped"), saga_id=LONG_ID)
    await node.client.start(review("a"), saga_id="asking")
    await node.client.signal(review, approved, True, key="nobody", event_id="1")

    opened = await node.sagas.OpenSaga(OpenSagaRequest(saga_id="unproven", idle_timeout={"seconds": 60}))
    await node.sagas.CommitSaga(CommitSagaRequest(saga_id="unproven", driver=opened.driver, unproven=True))

    busy = await node.client.start(order, Order("busy"), saga_id="busy")
    async with asyncio.timeout(60):
        async for saga in busy.watch():
            if any(intent.last_error for intent in saga.intents):
                break


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory, ledger_databases):
    folder = tmp_path_factory.mktemp("phone")
    database = ledger_databases.take()
    ledger_url = ledger_databases.server.url(database)
    await add_old_sagas(folder, ledger_url)

    async with deployment(folder, ledger_url) as node, serve_console(Config(coordinator=node.address, port=0)) as url:
        await add_new_sagas(node)
        operator = OperatorServiceStub(node.channel)
        await operator.PlaceHold(pb.PlaceHoldRequest(scope="SCOPE_DEFINITION", target="returns", reason="Stocktaking"))
        await node.client.put_schedule(review, "acme", Schedule("0 0 29 2 *", zone="Asia/Tokyo"))
        await operator.PlaceHold(pb.PlaceHoldRequest(scope="SCOPE_SCHEDULE", target="review/acme", reason="Unpaid"))
        kept = await operator.ListKeptSignals(pb.ListKeptSignalsRequest())
        yield SimpleNamespace(url=url, client=node.client, kept_id=kept.kept_signals[0].kept_signal_id)
    ledger_databases.give_back(database)


@pytest_asyncio.fixture(loop_scope="module")
async def phone(page):
    await page.set_viewport_size(PHONE)
    return page


async def send_without_a_reason(page):
    """Scroll to the form's button and press it. The console refuses every command that has no reason."""
    await page.locator("form.dialog").evaluate("form => form.noValidate = true")
    await page.locator("form.dialog button.primary").click()
    await expect(page.get_by_role("alert")).to_be_focused()


async def test_every_route_is_visited():
    assert {*VIEWS, *FORMS, *BULK_RUN_ROUTES} == {*app.VIEWS, *app.COMMANDS}


async def test_every_page_starts_on_the_first_screen_and_fits_its_width(phone):
    for route, path in VIEWS.items():
        assert (await phone.goto(path)).status == 200, route

        assert await phone.evaluate(CONTENT_TOP) < PHONE["height"] - 150, route
        await expect(phone.get_by_role("button", name="Menu")).to_be_in_viewport(ratio=1)
        await fits(phone, route)


@pytest.mark.parametrize("route", FORMS)
async def test_form_opens_at_its_title_and_shows_its_error_first(phone, site, route):
    assert (await phone.goto(FORMS[route].format(kept_id=site.kept_id))).status == 200
    await expect(phone.locator("form.dialog :focus")).to_have_count(1)
    await expect(phone.locator("h1")).to_be_in_viewport(ratio=1)

    await send_without_a_reason(phone)

    await expect(phone.locator("h1")).to_be_in_viewport(ratio=1)
    await expect(phone.get_by_role("alert")).to_be_in_viewport(ratio=1)
    await fits(phone, route)


async def test_long_form_shows_its_error_first_at_a_desk(page):
    await page.set_viewport_size(DESK)
    await page.goto("/dead-letters/resolve")
    await expect(page.get_by_label("Reason")).not_to_be_in_viewport()

    await send_without_a_reason(page)

    await expect(page.get_by_role("alert")).to_be_in_viewport(ratio=1)


async def test_errors_outside_commands_are_on_the_screen(phone):
    for path in ("/sagas?since=never", "/dead-letters?cause=odd", "/audit?saga=a b", "/sagas/missing", "/missing"):
        await phone.goto(path)
        await expect(phone.get_by_role("alert")).to_be_in_viewport(ratio=1)
        await fits(phone, path)

    await phone.goto("/sign-in")
    await phone.get_by_label("Token").fill("é")
    await phone.get_by_role("button", name="Sign in").click()
    await expect(phone.get_by_role("alert")).to_be_in_viewport(ratio=1)
    await fits(phone, "/sign-in")


async def test_each_step_shows_with_its_outcome(phone):
    await phone.goto(f"/sagas/{LONG_ID}")
    await phone.locator(".lane summary").first.click()
    await phone.evaluate("new Promise((done) => document.addEventListener('htmx:afterSettle', () => done()))")
    await phone.get_by_role("button", name="Live").click()

    steps = phone.locator(".steps").get_by_role("listitem")
    await expect(steps).to_have_text(
        [re.compile(text) for text in ("reserve.*failed", "charge.*Rejected", "notify.*Not started")]
    )
    for text in ("reserved shipped", "the card has expired", REFUSAL):
        outcome = phone.locator("td:visible", has_text=text).first
        await outcome.evaluate("cell => scrollBy(0, cell.getBoundingClientRect().top - 10)")
        await expect(outcome).to_be_in_viewport(ratio=1)
    await expect(phone.locator(".result").first).to_have_attribute("data-title", "Result")
    await fits(phone, "opened call")

    await phone.set_viewport_size(DESK)
    assert await phone.evaluate(CUT_OFF) == []


async def test_bulk_run_shows_its_refusals(phone):
    await phone.goto("/retries/new?definition=order")
    await confirm(phone, "Retry now")
    await phone.wait_for_url("/jobs/*")
    await expect(phone.locator("h1 .badge")).not_to_have_text("Running")

    await phone.goto(f"{phone.url}/stop")

    await expect(phone.locator("td[data-title=Error]").first).to_be_in_viewport(ratio=1)
    await fits(phone, "/jobs/{id}")


async def test_unused_filters_are_hidden_until_asked_for(phone):
    await phone.goto("/sagas?definition=order")
    await expect(phone.locator(".filters").get_by_role("textbox")).to_have_count(1)

    await phone.get_by_label("All filters").check()
    await fits(phone, "all filters")
    await phone.get_by_label("Failure reason").fill("CARD_EXPIRED")
    await phone.get_by_role("button", name="Filter").click()

    await expect(phone.get_by_role("heading", name="4 sagas match")).to_be_in_viewport(ratio=1)


async def test_old_sagas_are_listed_and_a_stuck_one_still_needs_attention(phone):
    await phone.goto("/sagas?until=1d")
    await expect(phone.locator("tbody .id")).to_have_text(["old-stuck", "old-declined"])
    await expect(phone.locator("td[data-title=Started]")).to_have_text(["3 d ago"] * 2)

    await phone.goto("/sagas?state=compensated&since=1d")
    await expect(phone.locator("tbody .id")).to_have_text(["declined"])

    for period, count in (("1h", "1"), ("7d", "2")):
        await phone.goto(f"/?period={period}")
        await expect(phone.locator(".tiles a", has_text="Compensated").locator("b")).to_have_text(count)
        await expect(phone.locator(".attention")).to_contain_text(
            re.compile("2 dead letters.*oldest 3 d ago", re.DOTALL)
        )


async def test_search_box_finds_a_label_and_quotes_other_text_as_typed(phone):
    await phone.goto("/")
    await phone.get_by_role("searchbox").fill("customer=acme/eu")
    await phone.keyboard.press("Enter")
    await expect(phone.locator("tbody .id")).to_have_text(["declined"])

    await phone.get_by_role("searchbox").fill("`acme` <b>")
    await phone.keyboard.press("Enter")
    await expect(phone.get_by_role("alert")).to_contain_text("'`acme` <b>' is not a saga id")


async def test_reason_field_counts_bytes(phone):
    await phone.goto("/sagas/asking/abort")

    await phone.get_by_label("Reason").fill("é" * 257)
    await expect(phone.locator("[name=reason]:invalid")).to_have_count(1)
    await phone.get_by_label("Reason").fill("é" * 256)
    await expect(phone.locator("[name=reason]:valid")).to_have_count(1)


async def test_signal_form_asks_for_a_bare_value_and_an_event_id(phone, site):
    handle = await site.client.start(review("b"), saga_id="answered")
    await phone.goto("/sagas/answered/signal?step=approved")
    await expect(phone.locator("pre")).to_have_text("false")
    await expect(phone.get_by_label("Event id", exact=True)).to_have_attribute("required", "")

    await phone.get_by_label("Event id").fill("ticket-7")
    await phone.get_by_label("Payload").fill('"yes"')
    await confirm(phone, "Send signal")
    await expect(phone.get_by_role("alert")).to_contain_text("expected true or false")
    await expect(phone.locator("main")).not_to_contain_text(re.compile(r"amends\.types|\$value|optional"))

    await phone.get_by_label("Payload").fill("true")
    await confirm(phone, "Send signal")
    assert await handle.result() is True


async def test_audit_log_finds_a_hold_by_words_beyond_the_first_request(phone, site, monkeypatch):
    monkeypatch.setattr(search, "AUDIT_SCAN_SIZE", 1)
    handle = await site.client.start(review("c"), saga_id="newer")
    await handle.signal(approved, False, event_id="1")

    await phone.goto("/audit")
    await phone.get_by_label("Command, user or reason").fill("stocktaking placehold")
    await phone.keyboard.press("Enter")
    await expect(phone.locator("td[data-title=Subject]")).to_have_text(["definition returns"])

    await follow(phone, "Clear")
    await phone.get_by_label("Saga", exact=True).fill("newer")
    await phone.keyboard.press("Enter")
    await expect(phone.locator("td[data-title=Subject]")).to_have_text(["newer"])
