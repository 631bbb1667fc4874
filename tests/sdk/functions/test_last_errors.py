"""What the ledger says about an exception, by default and with `AMENDS_EXCEPTION_DETAILS=ledger`."""

import asyncio
import re
from dataclasses import dataclass, field

import httpx
import pytest

from amends import Rejected, Retry, RunningSaga
from amends.cli.operator.diagnosis import assumptions, attempt_text, failure_text
from amends.http import send
from amends.v1.saga_pb2 import OUTCOME_UNKNOWN
from tests.sdk.functions.shop import SECOND, Item
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

TWICE = Retry(maximum_attempts=2)


@dataclass
class Card:
    number: str = field(repr=False)


def call_vendor():
    raise RuntimeError("order 7\nfailed") from ConnectionResetError("private")


async def saga_after_a_while(shop, function):
    async with shop.started(function) as handle:
        await asyncio.sleep(20)
        return await handle.get()


def error_of(intent):
    """Return the last error without this module's name and its line numbers."""
    return re.sub(rf"{__name__}\.(\w+) \(line \d+\)", r"<\1>", intent.last_error)


@pytest.mark.parametrize("setting", ["", "true", "ledger"])
@pytest.mark.parametrize("failing", ["charge", "find", "refund", "flow"])
@on_virtual_time
async def test_error_has_its_cause_and_place_but_a_message_only_on_request(shop, monkeypatch, failing, setting):
    monkeypatch.setenv("AMENDS_EXCEPTION_DETAILS", setting)

    @shop.service.step(retry=TWICE)
    async def charge() -> str:
        return "charge-1" if failing == "refund" else call_vendor()

    @charge.lookup
    async def find() -> str | None:
        return call_vendor()

    @charge.compensate
    async def refund() -> None:
        call_vendor()

    @shop.saga()
    async def flow(saga: RunningSaga, _item: Item) -> None:
        if failing == "flow":
            call_vendor()
        await saga.call(charge())
        raise Rejected("cancelled")

    saga = await saga_after_a_while(shop, flow)

    intent = saga.intents[1 if failing == "charge" else -1]
    details = f": order 7 failed; called from <{failing}>" if setting == "ledger" else ""
    assert f" raised RuntimeError from ConnectionResetError in <call_vendor>{details}; see the" in error_of(intent)


async def saga_with_step(shop, work):
    @shop.service.step(retry=TWICE, timeout=SECOND)
    async def charge(card: Card) -> None:
        await work(card)

    @charge.compensate
    async def refund() -> None: ...

    @shop.saga()
    async def flow(saga: RunningSaga, _item: Item) -> None:
        await saga.call(charge(Card("4111-1111")))

    return await saga_after_a_while(shop, flow)


@on_virtual_time
async def test_stored_message_is_masked_escaped_and_bounded(shop, monkeypatch, caplog):
    monkeypatch.setenv("AMENDS_EXCEPTION_DETAILS", "ledger")
    # pytest-xdist cannot send a captured log that holds a lone surrogate.
    caplog.set_level("CRITICAL", logger="amends")

    async def work(card):
        raise ValueError(f"{card.number} \x1b[31m \ud800 {'é' * 100_000}")

    saga = await saga_with_step(shop, work)

    error = error_of(saga.intents[1])
    assert r"raised ValueError in <work>: [REDACTED] \x1b[31m ? éé" in error
    assert error.endswith("é...; called from <charge>; see the participant's log")


@pytest.mark.parametrize(
    ("reply", "texts"),
    [
        (httpx.Response(503), ["unavailable", "got HTTP 503"]),
        (httpx.Response(500), ["raised an error", "got HTTP 500"]),
        (httpx.ReadTimeout("private"), ["unavailable", "timed out"]),
        (httpx.ConnectError("private"), ["asked to try later", "could not connect"]),
    ],
)
@on_virtual_time
async def test_attempts_of_an_http_step_say_what_happened(shop, reply, texts):
    def vendor(_request):
        if isinstance(reply, Exception):
            raise reply
        return reply

    async def work(_card):
        async with httpx.AsyncClient(transport=httpx.MockTransport(vendor)) as api:
            await send(api, "POST", "http://127.0.0.1/charges", ignore_database_writes=True)

    charge = (await saga_with_step(shop, work)).intents[1]

    assert [attempt_text(charge, attempt) for attempt in charge.attempts[-2:]] == texts
    assert error_of(charge).endswith("; raised in <work>") is (texts[0] != "asked to try later")


@on_virtual_time
async def test_step_that_hangs_has_timed_out_and_is_named_as_unproven(shop):
    saga = await saga_with_step(shop, lambda _card: asyncio.sleep(5))

    charge = saga.intents[1]
    assert {attempt_text(charge, attempt) for attempt in charge.attempts} == {"timed out"}

    ((title, text),) = assumptions(saga)
    assert title == "unproven at step charge"
    assert "Check in the service that no effect remains" in text


def test_retry_that_waited_for_a_hanging_attempt_is_called_blocked():
    assert failure_text(OUTCOME_UNKNOWN, "ABORTED", error="") == "blocked by another call"
