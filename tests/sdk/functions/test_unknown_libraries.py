"""A rejection that wraps the exception of a library that the SDK does not know gets a notice."""

import imaplib
import socket
import sys
from contextlib import suppress
from decimal import InvalidOperation
from types import ModuleType

import pytest

from amends import RunningSaga, StepRejected
from amends.participant._dispatch.errors.exception_chains import exception_chain
from tests.sdk.functions.lossy_server import close, serving
from tests.sdk.functions.lost_requests import PaymentError, outcome_of
from tests.sdk.functions.shop import Item, Shop
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time


class AcmeError(Exception):
    __module__ = "acmepay.errors"


class DeclinedError(AcmeError):
    __module__ = "acmepay.errors"


class NoAnswerError(AcmeError):
    __module__ = "acmepay.errors"


def acme_charge(address):
    with socket.create_connection(address.split(":")) as connection:
        connection.sendall(b"charge\r\n\r\n")
        if not connection.recv(1):
            raise NoAnswerError


@pytest.mark.provokes("unknown-library")
@on_virtual_time
async def test_wrapped_exception_gets_one_notice_with_its_class_and_the_cure():
    shop = Shop()

    @shop.service.step(rejects=PaymentError, compensation=False)
    def charge(address: str) -> None:
        try:
            acme_charge(address)
        except Exception as error:
            raise PaymentError from error

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        for _ in range(2):
            with suppress(StepRejected):
                await saga.call(charge(server.address))

    with serving(b"", close) as server:
        await shop.run(flow)

    (notice,) = shop.rehearsal.notices
    assert server.charges == 2
    assert "after acmepay.errors.NoAnswerError" in notice
    assert "Catch only the library's decline" in notice
    assert shop.rehearsal.warnings == []


def test_decline_that_rejects_names_gets_no_notice():
    rejects = (PaymentError, DeclinedError)
    wrapper = PaymentError()
    wrapper.__cause__ = DeclinedError()

    assert outcome_of(DeclinedError(), rejects) == "rejected"
    assert outcome_of(wrapper, rejects) == "rejected"


def test_base_class_gets_a_notice_only_if_it_is_that_of_an_installed_package(monkeypatch):
    module = ModuleType("acmepay.errors")
    monkeypatch.setitem(sys.modules, module.__name__, module)

    module.__file__ = "/srv/shop/acmepay/errors.py"
    assert outcome_of(NoAnswerError(), AcmeError) == "rejected"

    module.__file__ = "/srv/venv/site-packages/acmepay/errors.py"
    assert outcome_of(NoAnswerError(), AcmeError) == "unknown-library"


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (KeyError("tea"), "rejected"),
        (InvalidOperation(), "rejected"),
        (ConnectionRefusedError(), "rejected"),
        (type("SoldOutError", (Exception,), {"__module__": __name__})(), "rejected"),
        (imaplib.IMAP4.abort(), "unknown-library"),
        (type("ApiError", (Exception,), {"__module__": "google.genai.errors"})(), "unknown-library"),
        (EOFError(), "unclear-rejection"),
        (ConnectionError(), "unclear-rejection"),
        (PaymentError("no payment", NoAnswerError()), "unknown-library"),
        (PaymentError("no payment", [ConnectionResetError()]), "unclear-rejection"),
    ],
    ids=repr,
)
def test_only_a_cause_that_may_be_a_lost_reply_gets_a_notice(error, outcome):
    assert outcome_of(error) == outcome


def test_causes_are_found_in_linear_time():
    def call_count(error_count):
        group = ExceptionGroup("", [KeyError(number) for number in range(error_count)])
        events = []
        earlier = sys.getprofile()
        sys.setprofile(lambda *_: events.append(None))
        try:
            exception_chain(group)
        finally:
            sys.setprofile(earlier)
        return len(events)

    assert call_count(200) < 2.1 * call_count(100)
