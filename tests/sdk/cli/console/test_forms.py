"""No form sends what the operator did not choose, and each page says what happened.

The tests share one browser and one coordinator, so each uses its own ids and leaves no hold behind. With
AMENDS_TEST_SCREENSHOTS=FOLDER, they capture the pages that they check.
"""

import os
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import grpc
import pytest
import pytest_asyncio
from playwright.async_api import expect

from amends import Committed, Guarantee, Retry, Saga
from amends.cli.console.pages import commands
from amends.cli.console.visit import Visit
from amends.cli.operator.connection import Connection
from amends.cli.operator.offers import RESOLUTIONS
from amends.errors import CoordinatorUnavailableError
from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_pb2 import DeadLetter, Offer
from tests.sdk.cli.console.browsing import confirm, follow, shows_markup_as_text, sign_in
from tests.sdk.cli.console.site import MARKUP, Forget, Note, running_site
from tests.support.security import Store

pytestmark = [pytest.mark.console, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

BRIEFLY = Retry(total_timeout=timedelta(milliseconds=50), maximum_attempts=1)
PHONE = {"width": 390, "height": 800}
RELEASE = "/holds/release?scope=PARTICIPANT&target=vault"


@dataclass
class Approval:
    approved: bool


gift = Saga("gift", input=Note)
gift.wait_for("approval", Approval)
paying = Saga("paying", input=Note)
paying.pivot("pay", Store(owner="ada"), guarantee=Guarantee.KEY)
impatient = Saga("impatient", input=Note)
impatient.step("store", Store(owner="ada"), retry=BRIEFLY).compensated_by(Forget(), by_key=True)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    async with running_site(tmp_path_factory.mktemp("site")) as running:
        yield running


@asynccontextmanager
async def on_call_hold(site):
    """Hold the participant as a second operator."""
    async with site.channel(site.issuer.sign(sub="ada")) as channel:
        operator = OperatorServiceStub(channel)
        hold = {"scope": "SCOPE_PARTICIPANT", "target": "vault", "reason": "a database upgrade"}
        await operator.PlaceHold(pb.PlaceHoldRequest(**hold))
        try:
            yield
        finally:
            await operator.ReleaseHold(pb.ReleaseHoldRequest(**hold))


async def is_down(*_, **__):
    raise CoordinatorUnavailableError(
        "no coordinator answers", reason="NO_COORDINATOR", status_code=grpc.StatusCode.UNAVAILABLE
    )


async def shows(page, text, name):
    """Wait for a text, and check that the page fits a phone."""
    await expect(page.locator("main")).to_contain_text(text)
    wide = page.viewport_size
    for size in (PHONE, wide):
        await page.set_viewport_size(size)
        assert await page.evaluate("document.documentElement.scrollWidth") <= size["width"]
        if folder := os.environ.get("AMENDS_TEST_SCREENSHOTS"):
            await page.screenshot(path=Path(folder, f"{name}-{size['width']}.png"), full_page=True)


async def test_enter_sends_no_signal_that_the_operator_did_not_type(page, site):
    handle = await site.sagas.start(gift, Note([]), saga_id="gift")
    await sign_in(page, site, "operator", "/sagas/gift")
    await follow(page, "Signal approval")
    await page.get_by_label("Reason").fill("the manager agreed")
    await page.keyboard.press("Enter")
    await expect(page.locator("textarea:invalid")).to_be_focused()
    await shows(page, '"approved": false', "signal")

    await page.get_by_label("Payload").fill('{"approved": true}')
    await page.get_by_label("Reason").press("Enter")
    await expect(page.get_by_role("row", name="SignalSaga")).to_contain_text('"value": {"approved": true}')
    await handle.result()

    await page.goto("/audit?saga=gift")
    await shows(page, "the manager agreed", "audit")
    await page.set_viewport_size(PHONE)
    for title in ("By", "Reason"):
        await expect(page.locator(f"td[data-title={title}]")).to_be_in_viewport(ratio=1)


async def test_hold_on_an_unknown_name_needs_a_confirmation(page, site):
    await sign_in(page, site, "operator", "/holds/new")
    await expect(page.locator("datalist option[value=vault]")).to_have_count(1)
    await page.get_by_role("radio", name="Participant").check()
    await page.get_by_label("Target").fill("valt")
    await confirm(page, "Place hold")
    await shows(page, "Known names: vault", "unknown-hold")

    await page.get_by_label("Hold this unknown name anyway").check()
    await page.get_by_label("Target").fill("vaullt")
    await confirm(page, "Place hold")
    await expect(page.get_by_role("alert")).to_contain_text("vaullt")

    await page.get_by_label("Hold this unknown name anyway").check()
    await confirm(page, "Place hold")
    await shows(page, "Matches nothing", "holds")
    await page.goto("/")
    await page.get_by_role("link", name="Hold on participant vaullt matches nothing").click()
    await follow(page, "Release")
    await confirm(page, "Release hold")
    await expect(page.get_by_text("No holds")).to_be_visible()


async def test_second_hold_and_second_release_say_that_they_did_nothing(page, site):
    async with on_call_hold(site):
        await sign_in(page, site, "operator", "/holds/new?scope=participant&target=vault")
        await confirm(page, "Place hold")
        await shows(page, "jwt:ada already has one on vault", "second-hold")
        await page.goto("/audit")
        await expect(page.get_by_role("row", name="PlaceHoldRefused")).to_contain_text(MARKUP)
        await page.goto(RELEASE)
        await shows(page, "Placed by jwt:ada", "release")

    async with on_call_hold(site):
        await confirm(page, "Release hold")
        await expect(page.get_by_role("alert")).to_contain_text("this is a new one")

    await confirm(page, "Release hold")
    await expect(page.get_by_role("alert")).to_contain_text("already been released")
    await page.goto(RELEASE)
    await expect(page.get_by_role("alert")).to_contain_text("There is no such hold")


async def test_forms_of_a_committed_saga_offer_no_command(page, site):
    handle = await site.sagas.start(gift, Note([]), saga_id="done")
    await handle.signal("approval", Approval(approved=True))
    await handle.result()

    await sign_in(page, site, "operator")
    for form, text in (
        ("signal?step=approval", "has committed, and takes no more signals"),
        ("mark-checked", "needs no check"),
        ("retry-saga", "nothing to retry"),
        ("abort", "has committed, and cannot be aborted"),
    ):
        await page.goto(f"/sagas/done/{form}")
        await expect(page.get_by_role("alert")).to_contain_text(text)
        await expect(page.locator("main button")).to_have_count(0)
    await shows(page, "Back", "abort")


async def test_given_up_saga_needs_no_attention_once_its_rerun_has_committed(page, site):
    quoting = Saga("quoting", input=Note)
    quoting.read_only("quote", Store(owner="ada"), retry=BRIEFLY)
    site.vault.loses_replies = True
    await (await site.sagas.start(quoting, Note([]), saga_id="outage")).wait()
    site.vault.loses_replies = False

    await sign_in(page, site, "operator")
    await page.get_by_role("link", name="1 given up").click()
    await follow(page, "Rerun matching")
    await confirm(page, "Start bulk rerun")
    await expect(page.get_by_text("1 of 1")).to_be_visible()
    assert isinstance(await site.sagas.handle(quoting, "outage~re-run").wait(), Committed)

    await page.goto("/")
    await expect(page.locator(".attention")).not_to_contain_text("1 given up")
    await shows(page, "Rollbacks in the last", "rollbacks")
    await page.goto("/sagas?state=compensated")
    await shows(page, "Rerun: committed", "rerun-row")
    await follow(page, "Rerun: committed")
    await shows(page, f"Started byoperator (self-reported: console){MARKUP}", "rerun")
    await page.goto("/sagas/outage/rerun")
    await expect(page.get_by_role("alert")).to_contain_text("already been rerun")


async def test_held_pivot_gets_the_advice_to_release_the_hold(page, site):
    async with on_call_hold(site):
        handle = await site.sagas.start(paying, Note([]), saga_id="held")
        await sign_in(page, site, "operator", "/sagas/held")
        await shows(page, "Release the hold to let the saga continue", "held")
        await expect(page.locator("main")).not_to_contain_text("terminate")

        site.vault.is_down = True
        await follow(page, "Release")
        await confirm(page, "Release hold")
        await expect(page.get_by_text("No holds")).to_be_visible()

    # The pivot has not run, so an abort could still withdraw it.
    await page.goto("/sagas/held")
    await shows(page, "is failing", "unsent-pivot")
    await expect(page.get_by_role("link", name="Abort")).to_be_visible()

    site.vault.loses_replies = True
    site.vault.is_down = False
    await expect(page.locator("code", has_text="amends saga terminate held")).to_be_visible()
    await expect(page.locator("main")).not_to_contain_text("`")
    await shows(page, "is failing", "pivot")
    site.vault.loses_replies = False
    await handle.result()


async def test_pasted_label_matches_and_a_tag_selects_its_exact_value(page, site):
    for saga_id, value in (("plain", "A7"), ("padded", "A7 ")):
        await site.sagas.start(gift, Note([]), saga_id=saga_id, labels={"order": value})

    await sign_in(page, site, "viewer", "/sagas")
    await page.get_by_label("Label").fill(" order=A7 ")
    await page.keyboard.press("Enter")
    await expect(page.locator("tbody .id")).to_have_text(["plain"])

    await page.goto("/sagas/padded")
    await page.locator(".tag").click()
    await expect(page.locator("tbody .id")).to_have_text(["padded"])


async def test_signal_keeps_its_text_through_an_outage(page, site, monkeypatch):
    handle = await site.sagas.start(gift, Note([]), saga_id="patient")
    await sign_in(page, site, "operator", "/sagas/patient/signal?step=approval")
    await page.get_by_label("Payload").fill('{"approved": true}')
    with monkeypatch.context() as outage:
        outage.setattr(Connection, "call_once", is_down)
        await confirm(page, "Send signal")
        await shows(page, "Coordinator unavailable", "outage")

    await expect(page.get_by_label("Payload")).to_have_value('{"approved": true}')
    await expect(page.get_by_label("Reason")).to_have_value(MARKUP)
    await page.get_by_role("button", name="Try again").click()
    await handle.result()


async def test_rerun_keeps_its_reason_when_unproven_sagas_are_allowed(page, site):
    site.vault.loses_replies = True
    end = await (await site.sagas.start(impatient, Note([]), saga_id="doubtful")).wait()
    site.vault.loses_replies = False
    assert end.unproven

    await sign_in(page, site, "operator", "/sagas/doubtful/rerun")
    await page.get_by_label("Reason").fill("no charge remains")
    await follow(page, "Allow unproven sagas")
    await expect(page.get_by_text("You confirm that no effect remains")).to_be_visible()
    await expect(page.get_by_label("Reason")).to_have_value("no charge remains")

    await page.get_by_role("button", name="Rerun saga").click()
    await expect(page.locator("h1 .badge")).to_have_text("Committed")


async def test_dead_letters_say_what_failed_and_how_it_was_resolved(page, site):
    await site.fail("stuck")
    await sign_in(page, site, "operator")
    await expect(page.locator(".attention")).to_contain_text(MARKUP)
    await shows(page, "1 dead letter", "overview")

    await page.goto("/dead-letters")
    await shows(page, "Retry group", "dead-letters")
    await page.set_viewport_size(PHONE)
    assert await page.locator("main .scroll").evaluate_all("all => all.every(e => e.scrollWidth <= e.clientWidth)")

    await page.get_by_label("All filters").check()
    await page.get_by_label("Cause").fill("refsed")
    await page.keyboard.press("Enter")
    await shows(page, "Invalid cause", "invalid-filter")
    await expect(page.get_by_label("Cause")).to_have_value("refsed")

    await page.goto("/dead-letters/resolve?saga=stuck")
    await shows(page, "Only the answers that suit", "bulk-resolve")
    await expect(page.get_by_role("radio", name="Did not happen")).to_have_count(0)
    await page.get_by_role("radio", name="Undone by hand").check()
    await confirm(page, "Start bulk resolve")
    await expect(page.get_by_text("1 of 1")).to_be_visible()

    await page.goto("/sagas/stuck")
    await shows(page, "resolved: undone by hand", "resolved")
    await shows_markup_as_text(page)


async def test_form_outlives_its_sign_in(page, site, monkeypatch):
    authenticate = Visit.authenticate

    async def with_expired_operator(visit, token):
        return await authenticate(visit, site.tokens["expired"] if token == site.tokens["operator"] else token)

    handle = await site.sagas.start(gift, Note([]), saga_id="late")
    await sign_in(page, site, "operator", "/sagas/late/signal?step=approval")
    await page.get_by_label("Payload").fill('{"approved": true}')
    monkeypatch.setattr(Visit, "authenticate", with_expired_operator)
    await confirm(page, "Send signal")
    await shows(page, "Your sign-in has expired", "expired")

    for token, error in (("a-mistyped-token", "did not accept"), (site.tokens["viewer"], "needs the operator role")):
        await page.get_by_label("Token").fill(token)
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("alert")).to_contain_text(error)
        assert token not in await page.content()

    await page.get_by_label("Token").fill(site.issuer.sign(sub="ada"))
    await page.keyboard.press("Enter")
    entry = page.get_by_role("row", name="SignalSaga")
    for text in ('{"approved": true}', "jwt:ada", MARKUP):
        await expect(entry).to_contain_text(text)
    await handle.result()


async def test_forged_form_is_not_offered_for_another_try(site):
    async with site.http("operator") as client:
        response = await client.post("/holds/new", data={"csrf": "x", "scope": "everything", "reason": "forged"})
    assert response.status_code == 403
    assert "forged" not in response.text


async def test_force_can_be_withdrawn_on_an_error_page(page, site, monkeypatch):
    await site.fail("forced")
    await sign_in(page, site, "operator", "/sagas/forced")
    await follow(page, "Retry")
    await page.get_by_label("Retry even if").check()
    with monkeypatch.context() as outage:
        outage.setattr(Connection, "call_once", is_down)
        await confirm(page, "Retry call")
        await shows(page, "Coordinator unavailable", "forced")

    await page.get_by_label("Retry even if").uncheck()
    await page.get_by_role("button", name="Try again").click()
    await expect(page.get_by_role("row", name="RetryDeadLetter")).to_contain_text('"forced": false')


async def test_rerun_warns_of_an_abort_that_came_while_its_form_was_open(page, site):
    site.vault.loses_replies = True
    handle = await site.sagas.start(impatient, Note([]), saga_id="unwanted")
    await handle.wait()
    site.vault.loses_replies = False

    await sign_in(page, site, "operator", "/sagas/unwanted/rerun?allow_unproven=on")
    await handle.abort("the customer cancelled")
    await confirm(page, "Rerun saga")
    await shows(page, "A customer may have cancelled it", "unwanted")
    assert not (await site.sagas.get("unwanted")).rerun_saga_id

    await confirm(page, "Rerun saga")
    await expect(page.locator("h1")).to_contain_text("unwanted~re-run")


async def test_running_pivot_gets_no_advice_to_terminate(page, site):
    site.vault.may_answer.clear()
    try:
        await sign_in(page, site, "operator")
        handle = await site.sagas.start(paying, Note([]), saga_id="healthy")
        await page.goto("/sagas/healthy")
        await expect(page.locator("main")).to_contain_text("past its point of no return")
        assert "terminate" not in await page.locator("main").inner_text()
    finally:
        site.vault.may_answer.set()
    await handle.result()


@pytest.mark.parametrize(
    ("letter", "accepted", "retry_text", "resolve_text"),
    [
        ({"reason": "REASON_DRIVER_FAILED"}, ["RETRY"], "loads the saga again", MARKUP),
        ({"reason": "REASON_UNREADABLE"}, [], MARKUP, MARKUP),
        ({"step": "amends_run", "informational": True}, RESOLUTIONS, MARKUP, "no call to settle"),
        ({"step": "keep"}, ["RETRY", *RESOLUTIONS], "repeats the call", "What did you find?"),
    ],
)
async def test_forms_show_the_offers(page, site, monkeypatch, *, letter, accepted, retry_text, resolve_text):
    async def open_letter(_):
        offers = [Offer(command=f"COMMAND_{name}", condition="CONDITION_NONE") for name in accepted]
        refused = {"RETRY", *RESOLUTIONS}.difference(accepted)
        offers += (Offer(command=f"COMMAND_{name}", condition="CONDITION_REFUSED", refusal=MARKUP) for name in refused)
        return DeadLetter(saga_id="odd", offers=offers, **{"reason": "REASON_TIMED_OUT"} | letter)

    monkeypatch.setattr(commands, "_open_letter", open_letter)
    await sign_in(page, site, "operator", "/sagas/odd/retry")
    await shows(page, retry_text, f"retry-{len(accepted)}")
    await page.goto("/sagas/odd/resolve")
    await shows(page, resolve_text, f"resolve-{len(accepted)}")
