"""Operators' tasks in Chromium."""

from datetime import timedelta

import pytest
from playwright.async_api import expect

from amends import Retry, Saga
from amends.v1.operator_service_pb2 import TerminateSagaRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.sdk.cli.console.browsing import confirm, follow, shows_markup_as_text, sign_in
from tests.sdk.cli.console.site import MARKUP, Forget, Note, submit, waiting
from tests.support.security import Store

pytestmark = [pytest.mark.console, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


async def test_operator_finds_a_failed_saga_and_retries_it(page, site):
    await sign_in(page, site, "operator", "/sagas")
    await follow(page, "Compensation failed")
    await expect(page.get_by_text("No sagas match")).to_be_visible()

    await site.fail("s1")
    await follow(page, "s1")  # the live list adds it
    await expect(page.locator(".graph [data-state=COMPENSATION_FAILED]")).to_contain_text("keep")

    await shows_markup_as_text(page)
    await follow(page, "Retry")
    await shows_markup_as_text(page)
    await confirm(page, "Retry call")

    await expect(page.locator("h1 .badge")).to_have_text("Compensated")
    await expect(page.get_by_role("row", name="RetryDeadLetter")).to_contain_text("operator")

    await shows_markup_as_text(page)
    assert site.vault.undone == ["s1"]


async def test_failed_tab_lists_every_rollback_with_its_cause(page, site):
    await site.fail("s1")
    await site.commit_unproven("u1")
    handle = await site.sagas.start(waiting, Note(["a"]), saga_id="w1")
    await handle.abort(MARKUP)

    await sign_in(page, site, "operator", "/sagas")
    await follow(page, "Failed")

    await expect(page.get_by_role("heading", name="2 sagas match")).to_be_visible()
    await expect(page.get_by_role("row", name="w1")).to_contain_text(f"ABORTED{MARKUP}")
    await shows_markup_as_text(page)


async def test_only_an_operator_marks_an_unproven_saga_as_checked(page, site):
    await site.commit_unproven("u1")
    await site.commit_unproven("u2")

    await sign_in(page, site, "viewer", "/sagas/u1")
    await expect(page.get_by_text("Nobody has marked this saga as checked")).to_be_visible()
    await expect(page.get_by_role("link", name="Mark as checked")).to_have_count(0)
    async with site.http("viewer") as viewer:
        assert (await viewer.get("/sagas/u1/mark-checked")).status_code == 403
        assert (await submit(viewer, "/sagas/u1/mark-checked", reason="fine")).status_code == 403

    await page.context.clear_cookies()
    await sign_in(page, site, "operator")
    await page.get_by_role("link", name="2 unchecked").click()
    await follow(page, "u1")
    await follow(page, "Mark as checked")
    await page.get_by_label("Note").fill(MARKUP)
    await page.get_by_role("button", name="Mark as checked").click()

    await expect(page.get_by_text("Checked by operator")).to_be_visible()
    await shows_markup_as_text(page)

    await page.goto("/")
    await page.get_by_role("link", name="1 unchecked").click()
    await expect(page.locator("tbody .id")).to_have_text(["u2"])


async def test_one_retry_now_ends_an_outage_and_a_viewer_cannot_send_it(page, site, monkeypatch):
    monkeypatch.setattr("amends_coordinator.engine.waits.NOTICEABLE_US", 0)
    hour = timedelta(hours=1)
    paying = Saga("paying", input=Note, timeout=24 * hour)
    paying.pivot("pay", Store(owner="ada"), retry=Retry(initial_delay=hour, maximum_delay=hour, total_timeout=9 * hour))
    site.vault.is_down = True
    handles = [await site.sagas.start(paying, Note([]), saga_id=f"p{number}") for number in range(3)]

    await sign_in(page, site, "operator", "/sagas/p0")
    await follow(page, "Retry now")
    await confirm(page, "Retry now")
    await expect(page.get_by_role("row", name="Action #3")).to_be_visible()
    await shows_markup_as_text(page)

    async with site.http("viewer") as viewer:
        for path in ("/", "/sagas/p0", "/sagas?definition=paying"):
            text = (await viewer.get(path)).text
            assert "failing" in text.lower()
            assert ">Retry now<" not in text
        for path in ("/sagas/p0/retry-saga", "/retries/new?definition=paying"):
            assert (await submit(viewer, path, reason="x", rate=1)).status_code == 403

    site.vault.is_down = False
    await page.goto("/")
    await follow(page, "Retry now")
    await expect(page.locator("h1")).to_have_text("Retry 3 sagas now?")
    await confirm(page, "Retry now")

    await expect(page.get_by_text("3 of 3")).to_be_visible()
    for handle in handles:
        await handle.result()


@pytest.mark.exhaustive
async def test_viewer_navigates_by_keyboard_and_sees_no_commands(page, site):
    await site.fail("s1")
    await sign_in(page, site, "viewer")
    for keys, path in (("gl", "/dead-letters"), ("/s1\n", "/sagas/s1"), ("gs", "/sagas"), ("j\n", "/sagas/s1")):
        await page.keyboard.type(keys)
        await page.wait_for_url(path)
        assert await page.locator("main a.button, .planted").count() == 0
    await page.get_by_role("button", name="Theme").click()
    await page.reload()
    await expect(page.locator("html")).to_have_css("color-scheme", "dark")

    await page.locator(".lane summary").first.click()
    await page.context.set_offline(True)
    await expect(page.locator("#stale")).to_be_visible()
    await page.context.set_offline(False)
    await expect(page.locator("#stale")).to_be_hidden()
    await expect(page.locator("details[open] summary")).to_be_focused()  # the update kept the view
    await page.context.clear_cookies()
    await expect(page.get_by_label("Token")).to_be_visible()


@pytest.mark.exhaustive
async def test_hold_release_and_signal(page, site):
    await sign_in(page, site, "operator", "/participants")
    await follow(page, "Hold")
    await confirm(page, "Place hold")
    await shows_markup_as_text(page)
    await site.sagas.start(waiting, Note(["a", "b"]), saga_id="w1")
    await page.goto("/sagas/w1")
    await follow(page, "hold on participant vault")
    await follow(page, "Release")
    await confirm(page, "Release hold")
    await expect(page.get_by_text("No holds")).to_be_visible()

    await page.goto("/sagas/w1")
    await expect(page.get_by_text("Waiting for the signal approval")).to_be_visible()
    await expect(page.locator(".graph [data-state=SUCCEEDED]")).to_contain_text("For each × 2")

    await follow(page, "Signal approval")
    await page.get_by_label("Payload").fill('{"lines": 1}')
    await confirm(page, "Send signal")
    await expect(page.get_by_role("alert")).to_contain_text("expected an array")
    await expect(page.get_by_label("Payload")).to_have_value('{"lines": 1}')

    await page.get_by_label("Payload").fill('{"lines": ["yes"]}')
    await confirm(page, "Send signal")
    await expect(page.locator("h1 .badge")).to_have_text("Committed")


@pytest.mark.exhaustive
async def test_bulk_retry_can_be_stopped_and_repeated(page, site):
    await site.fail("s1", "s2", "s3")
    await sign_in(page, site, "operator", "/dead-letters")
    await follow(page, "Retry group")
    await expect(page.locator("h1")).to_have_text("Retry 3 dead letters?")

    await page.get_by_label("Rate").fill("0.01")
    assert not site.vault.undone

    await confirm(page, "Start bulk retry")
    await expect(page.get_by_text("1 of 3")).to_be_visible()

    await page.get_by_role("button", name="Stop").click()
    await expect(page.locator("h1 .badge")).to_have_text("Stopped")

    await follow(page, "Remaining dead letters")
    await follow(page, "Retry all")
    await confirm(page, "Start bulk retry")
    await expect(page.get_by_text("2 of 2")).to_be_visible()

    await shows_markup_as_text(page)
    await page.goto("/sagas?state=compensated")
    await expect(page.locator("tbody tr")).to_have_count(3)
    assert sorted(site.vault.undone) == ["s1", "s2", "s3"]


@pytest.mark.exhaustive
async def test_operator_follows_a_waiter_to_its_holder(page, site):
    locking = Saga("locking", input=Note)
    locking.lock("line", locking.input.lines)
    locking.step("store", Store(owner="first")).compensated_by(Forget(), by_key=True)
    locking.wait_for("approval", Note)
    value = f"{MARKUP} &a=b#"
    holder = await site.sagas.start(locking, Note([value]), saga_id="holder")
    await holder.step_response("store")
    await site.sagas.start(locking, Note([value, "free"]), saga_id="waiter")
    await site.sagas.start(locking, Note(["unrelated"]), saga_id="unrelated")
    await sign_in(page, site, "viewer", "/sagas/waiter")
    await expect(page.get_by_text("Stops waiting")).to_be_visible()
    await expect(page.get_by_role("row", name="free")).to_contain_text("Free")
    await shows_markup_as_text(page)
    await page.get_by_role("table").get_by_role("link", name="holder", exact=True).click()
    await expect(page.get_by_role("row", name="This saga")).to_contain_text(value)
    await follow(page, "Queue")
    await expect(page.locator("tbody td:nth-child(2)")).to_have_text(["holder", "waiter"])
    await expect(page.get_by_role("textbox", name="Lock")).to_have_value(f"line={value}")
    await shows_markup_as_text(page)

    await page.goto("/sagas?stalled_for=1ms")
    await expect(page.locator("tbody td:nth-child(2)")).to_have_text(["unrelated", "holder"])
    await page.goto("/definitions/locking")
    await expect(page.locator("dl")).to_contain_text("line = input.lines")

    async with site.channel("operator") as channel:
        await OperatorServiceStub(channel).TerminateSaga(TerminateSagaRequest(saga_id="holder", reason="test"))
    for path in ("/dead-letters", "/sagas/holder"):
        await page.goto(path)
        await expect(page.locator("main")).to_contain_text("1 saga waits for its locks")
