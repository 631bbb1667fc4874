"""Runs the HTTP guide's Stripe example and three mistakes with the real `stripe` package, against a mock."""

import asyncio
import re
import runpy
import socket
import sys
from contextlib import ExitStack, suppress
from itertools import chain, count, repeat
from threading import Thread

import pytest
import stripe

from amends.testing import OperatorRequiredError, Rehearsal, run
from amends.v1.saga_pb2 import Saga
from tests.support.docs.pages import DOCS, named_files
from tests.system.docs.stripe_mock import LOST, StripeMock

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

GUIDE = DOCS / "guides" / "http.md"
DISTRUST = (
    "Your card was declined. (this rejection is not trusted, because an earlier attempt may have taken effect; "
    "codes=Codes(already_done=...) declares a code that means a duplicate. "
    "A handler of your own may use sealed= only if its provider repeats the first answer for each idempotency key, "
    "and never for an error about a reused key or an invalid request)"
)
UNSEALED = {"sealed=True, ": ""}
_numbers = count()


@pytest.fixture
def mock():
    with StripeMock() as server:
        yield server


@pytest.fixture
def checkout(mock, tmp_path, monkeypatch):
    """Return a function that runs the guide's saga, after any `edits` of its source."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.syspath_prepend(tmp_path)

    def load(edits):
        local = {":7300": f":{mock.server_port}", "shop.Payments": f"vendor{next(_numbers)}.Payments"}
        files = named_files(GUIDE)
        for old, new in (local | edits).items():
            assert old in "".join(files.values())
            files = {name: text.replace(old, new) for name, text in files.items()}
        for name, text in files.items():
            (tmp_path / name).write_text(text)
        stack.callback(sys.modules.pop, "gateway", None)
        return runpy.run_path(str(tmp_path / "payments.py"))

    def play(faults=(), *, card="visa", edits=None, cancels=False, is_up=True):
        module = load(edits or {})
        mock.faults = iter(faults)
        if is_up:
            mock.server_activate()
            Thread(target=mock.serve_forever, args=[0.01]).start()
            stack.callback(mock.shutdown)

        async def rehearse():
            async with Rehearsal({"shop": [module["payments"]]}) as rehearsal:
                await rehearsal.client.start(module["checkout"](card, 500), saga_id="order")
                if cancels:
                    await asyncio.sleep(0.2)
                    await rehearsal.client.abort("order", reason="the customer cancelled")
                with suppress(OperatorRequiredError):
                    await rehearsal.settled("order")
                return await rehearsal.client.get("order")

        return run(rehearse)

    with ExitStack() as stack:
        yield play


def test_guide_describes_the_installed_library():
    assert f"tested with stripe {stripe.VERSION.rpartition('.')[0]}," in GUIDE.read_text("utf-8")
    assert stripe.max_network_retries == 2


def test_guide_gets_no_warning(checkout, caplog):
    assert checkout().state == Saga.STATE_COMMITTED
    assert [record.message for record in caplog.records if record.levelname == "WARNING"] == []


@pytest.mark.provokes("short-idempotency-window")
def test_warning_of_a_longer_saga_can_be_accepted_as_the_guide_says(checkout, caplog, accept_warnings):
    longer = {"saga(timeout=timedelta(days=1))": "saga(timeout=timedelta(days=2))"}
    (spelling,) = re.findall(r"accept that warning.* as `(.+?)`", GUIDE.read_text("utf-8"))
    checkout(edits=longer)
    assert "[short-idempotency-window]" in caplog.text

    caplog.clear()
    accept_warnings(spelling)
    checkout(edits=longer, is_up=False)

    assert "[short-idempotency-window]" not in caplog.text


@pytest.mark.parametrize("faults", [[], [429, 503, LOST, 409], repeat(LOST)], ids=["at once", "retry", "lookup"])
def test_card_is_charged_once(checkout, mock, faults):
    assert checkout(faults).state == Saga.STATE_COMMITTED
    assert [form["amount"] for form in mock.payments.values()] == ["500"]
    assert len(set(mock.keys)) == 1
    assert mock.refunds == []


@pytest.mark.parametrize(
    ("later", "edits", "refunds"),
    [
        (LOST, {}, ["pi_1"]),
        (LOST, {"if never_connected(error):": "if True:"}, ["pi_1"]),
        (LOST, {"if never_connected(error):": "if True:", 'TryLater("Stripe is unr': 'Rejected("Stripe is unr'}, []),
        (429, {}, ["pi_1"]),
        (429, {"max_network_retries=0": "max_network_retries=2"}, []),
    ],
    ids=["lost replies", "TryLater for any connection error", "mistaken Rejected", "rate limit", "mistaken retries"],
)
def test_cancellation_after_a_lost_reply_refunds_only_without_the_mistakes(checkout, mock, later, edits, refunds):
    saga = checkout(chain([LOST], repeat(later)), edits=edits, cancels=True)
    assert saga.state == Saga.STATE_COMPENSATED
    assert list(mock.payments) == ["pi_1"]
    assert mock.refunds == refunds


def test_refund_waits_until_the_search_lists_the_payment(checkout, mock):
    mock.stale_searches = 4
    assert checkout(repeat(LOST)).state == Saga.STATE_COMPENSATED
    assert mock.refunds == ["pi_1"]


@pytest.mark.parametrize(
    ("owner", "name", "error"), [(socket, "getaddrinfo", socket.gaierror), (socket.socket, "connect", TimeoutError)]
)
def test_saga_outlasts_dns_failures_and_connect_timeouts(checkout, mock, monkeypatch, owner, name, error):
    working = getattr(owner, name)
    attempts = count()

    def fail_at_first(*arguments):
        if next(attempts) < 30:
            raise error
        return working(*arguments)

    monkeypatch.setattr(owner, name, fail_at_first)

    assert checkout().state == Saga.STATE_COMMITTED
    assert list(mock.payments) == ["pi_1"]


@pytest.mark.parametrize(
    ("last", "cancels", "state", "refunds"),
    [
        ("succeeded", False, Saga.STATE_COMMITTED, []),
        ("requires_payment_method", False, Saga.STATE_COMPENSATED, []),
        ("succeeded", True, Saga.STATE_COMPENSATED, ["pi_1"]),
    ],
)
def test_saga_waits_for_a_processing_payment(checkout, mock, last, cancels, state, refunds):
    mock.statuses = chain(repeat("processing", 12), repeat(last))

    assert checkout(cancels=cancels).state == state
    assert mock.refunds == refunds


def test_payment_that_is_already_refunded_counts_as_undone(checkout, mock):
    mock.refunds.append("pi_1")

    assert checkout(cancels=True).state == Saga.STATE_COMPENSATED
    assert mock.refunds == ["pi_1"]


@pytest.mark.parametrize(
    ("earlier_refunds", "first", "last", "state"),
    [
        ([], "pending", "succeeded", Saga.STATE_COMPENSATED),
        ([], "requires_action", "succeeded", Saga.STATE_COMPENSATED),
        ([], "pending", "failed", Saga.STATE_COMPENSATION_FAILED),
        ([], "requires_action", "canceled", Saga.STATE_COMPENSATION_FAILED),
        (["pi_1"], "pending", "failed", Saga.STATE_COMPENSATION_FAILED),
    ],
)
def test_rollback_ends_only_when_its_refund_has_succeeded(checkout, mock, earlier_refunds, first, last, state):
    mock.refunds += earlier_refunds
    mock.refund_statuses = chain(repeat(first, 12), repeat(last))

    assert checkout(cancels=True).state == state
    assert mock.refunds == ["pi_1"]


def test_refused_connection_needs_no_lookup_or_refund(checkout):
    saga = checkout(is_up=False, cancels=True)
    assert saga.state == Saga.STATE_COMPENSATED
    assert [intent.last_error for intent in saga.intents if intent.step == "charge"] == ["Stripe is unreachable"]


@pytest.mark.parametrize(("status", "message"), [(400, "status 400"), (401, "does not accept the API key")])
def test_invalid_request_or_api_key_rolls_back(checkout, status, message):
    saga = checkout(repeat(status))
    assert saga.state == Saga.STATE_COMPENSATED
    assert message in saga.failure.message


@pytest.mark.parametrize("fault", [503, LOST])
def test_sealed_decline_counts_after_an_unknown_outcome(checkout, mock, fault):
    saga = checkout([fault], card="declined")
    assert saga.state == Saga.STATE_COMPENSATED
    assert saga.failure.reason == "CARD_ERROR"
    assert saga.failure.message == "Your card was declined."
    assert len(mock.keys) == 2


def test_failure_of_an_unsealed_decline_has_no_advice(checkout, mock):
    saga = checkout([503], card="declined", edits=UNSEALED)
    assert saga.failure.reason == "OUTCOME_UNKNOWN"
    assert saga.failure.message == "Your card was declined."
    assert saga.state == Saga.STATE_COMPENSATION_FAILED
    assert len(mock.keys) == 11


def test_dead_letter_of_a_pivot_explains_an_unsealed_decline(checkout):
    saga = checkout([503], card="declined", edits=UNSEALED | {"saga.call": "saga.pivot"})
    assert saga.dead_letters[0].last_error == DISTRUST, "the step has a lookup, so it is not told to add one"
