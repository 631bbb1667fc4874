"""A saga function's page and `amends saga get` show its calls as their author wrote them, in plain words.

With AMENDS_TEST_SCREENSHOTS set to a folder, the browser test saves the README's picture there as console.png.
"""

import os
import re
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from pathlib import Path

import pytest
from playwright.async_api import expect

from amends import (
    NoReplyError,
    PastPointOfNoReturnError,
    Rejected,
    RunningSaga,
    Service,
    Signal,
    SignalRefusedError,
    StepFailed,
    current_step,
)
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from tests.support.chromium import running_chromium
from tests.support.scenarios.operator_client import OperatorClient
from tests.support.scenarios.races import serving

pytestmark = pytest.mark.slow

SAGA_ID = "enrol-69"

school = Service("school.Courses", barrier=False)
verified = Signal("verified")
move = Signal("move", str, reply=bool)
begin = Signal("begin")
grade = Signal("grade", reply=int)


@dataclass
class Payment:
    charge_id: str
    amount: Decimal


@school.step
async def reserve_seat(course: str) -> Decimal:
    if course == "pottery":
        raise Rejected("pottery has no free seat", reason="FULL")
    return Decimal("240.00")


@reserve_seat.compensate
async def release_seat(course: str) -> None:
    pass


@school.step(compensation=False)
async def charge_card(pk: int, amount: Decimal) -> Payment:
    if current_step().attempt == 1:
        raise ConnectionError
    return Payment("ch_1042", amount)


@school.step(compensation=False)
async def set_status(pk: int, status: str) -> None:
    pass


@school.saga(timeout=timedelta(days=30), signals=[verified, move, begin, grade])
async def enrolment(saga: RunningSaga, pk: int, course: str) -> None:
    async with saga.savepoint() as seat:
        price = await saga.call(reserve_seat(course))
    await saga.call(charge_card(pk, price))
    await saga.receive(verified)
    await saga.call(set_status(pk, "active"))

    while move.matches(event := await saga.receive(move, begin)):
        try:
            await saga.try_call(reserve_seat(event.value))
        except StepFailed as failure:
            await saga.refuse(event, failure.message, reason="FULL")
        else:
            await seat.compensate()
            await saga.reply(event, value=True)

    await saga.pivot(set_status(pk, "final"))
    await saga.receive(grade)


@pytest.fixture
async def enrolled(node):
    """The handle of a saga that is past its point of no return, and waits for the question `grade`."""
    operator = OperatorClient(node, SAGA_ID)

    async def wait_for(step):
        await operator.once(lambda saga: any(intent.step == step for intent in saga.intents))

    async with serving("school", school, node.address):
        handle = await node.client.start(enrolment(69, "drawing"), saga_id=SAGA_ID)
        await wait_for("verified-1")
        await handle.signal(verified, event_id="mail-1")
        await wait_for("move-1")
        with pytest.raises(SignalRefusedError):
            await handle.ask(move, "pottery", event_id="form-1")
        await handle.ask(move, "painting", event_id="form-2")
        await handle.signal(begin)
        await wait_for("grade-1")
        yield handle


async def test_what_came_too_late_or_got_no_answer_is_marked(enrolled, cli, browser):
    await enrolled.signal(verified, event_id="mail-2")
    for _ in range(2):
        with pytest.raises(PastPointOfNoReturnError):
            await enrolled.abort("the student withdrew")
    with pytest.raises(NoReplyError):
        await enrolled.ask(grade, event_id="form-3")

    shown = await cli(f"saga get {SAGA_ID}")
    page = (await browser.get(f"/sagas/{SAGA_ID}")).text

    assert "request: pk=69, status='final'" in shown
    assert "response: Payment(amount=Decimal('240.00'), charge_id='ch_1042')" in shown
    assert "request: course='drawing', response=Decimal('240.00')" in shown
    assert "begin-1" in await cli(f"saga get {SAGA_ID} --all")
    assert page.count("AbortSagaRefused") == 1
    for text in (shown.lower(), re.sub("<.*?>", "", page).lower()):
        assert "arrived after verified-1 had ended" in text
        assert re.search("abort too late: .*the student withdrew", text)
        assert text.count("unanswered") == 1
        assert not re.search("@type|__reply|amends_?r|-queued-|launch|early signal|sealed|begin-1|move-3", text)


async def test_a_saga_that_starts_before_its_worker_shows_no_failure(node, operator, cli):
    await node.client.start(enrolment(69, "drawing"), saga_id="s")
    await operator.once(lambda saga: any(intent.last_error for intent in saga.intents))
    async with serving("school", school, node.address):
        await operator.once(lambda saga: saga.suspended)

    shown = await cli("saga get s")

    assert "the function waits for a worker" in shown
    assert "FAILED" not in shown


@pytest.mark.console
@pytest.mark.usefixtures("enrolled")
async def test_a_row_opens_to_its_request_and_response_and_stays_open(node):
    async with serve_console(Config(coordinator=node.address, port=0)) as url, running_chromium() as chromium:
        page = await chromium.new_page(base_url=url, viewport={"width": 1440, "height": 1200})
        await page.goto(f"/sagas/{SAGA_ID}")
        response = page.get_by_text("Decimal('240.00')", exact=True).first
        await expect(response).to_be_hidden()

        await page.locator("summary", has_text="reserve_seat course='drawing'").first.click()
        await page.evaluate("new Promise((done) => document.addEventListener('htmx:afterSettle', () => done()))")

        await expect(response).to_be_visible()
        if folder := os.environ.get("AMENDS_TEST_SCREENSHOTS"):
            await page.screenshot(path=Path(folder, "console.png"))
