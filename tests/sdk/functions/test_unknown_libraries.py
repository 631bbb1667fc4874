"""`rejects=` does not apply to the exception of a library that the SDK does not know, unless it names that class."""

import imaplib
import re
import socket
import sys
from decimal import InvalidOperation
from types import ModuleType

import pytest

from amends import Retry, RunningSaga
from amends._steps.exception_chains import exception_chain
from tests.sdk.functions.lossy_server import close, serving
from tests.sdk.functions.shop import Item, Shop
from tests.support.rejections import PaymentError, outcome_of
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


@pytest.mark.provokes("unclear-rejection")
@on_virtual_time
async def test_wrapped_exception_is_compensated_and_its_error_names_the_cure():
    shop = Shop()

    @shop.service.step(rejects=PaymentError, retry=Retry(maximum_attempts=1))
    def charge(address: str) -> None:
        try:
            acme_charge(address)
        except Exception as error:
            raise PaymentError from error

    @charge.compensate
    def refund() -> None:
        shop.log.append("refund")

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.call(charge(server.address))

    with serving(b"", close) as server:
        result = await shop.run(flow)

    assert (server.charges, shop.log) == (1, ["refund"])
    assert re.search(r"after acmepay.errors.NoAnswerError.*raise Rejected.*charge \(line \d+\)", result.failure.message)
    assert [notice.code for notice in shop.rehearsal.notices] == ["unclear-rejection"]


def test_decline_that_rejects_names_is_a_rejection():
    rejects = (PaymentError, DeclinedError)
    wrapper = PaymentError()
    wrapper.__cause__ = DeclinedError()

    assert outcome_of(DeclinedError(), rejects) == "rejected"
    assert outcome_of(wrapper, rejects) == "rejected"


def test_base_class_is_unclear_only_if_it_is_that_of_an_installed_package(monkeypatch):
    module = ModuleType("acmepay.errors")
    monkeypatch.setitem(sys.modules, module.__name__, module)

    module.__file__ = "/srv/shop/acmepay/errors.py"
    assert outcome_of(NoAnswerError(), AcmeError) == "rejected"

    module.__file__ = "/srv/venv/site-packages/acmepay/errors.py"
    assert outcome_of(NoAnswerError(), AcmeError) == "unclear"


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (KeyError("tea"), "rejected"),
        (InvalidOperation(), "rejected"),
        (ConnectionRefusedError(), "rejected"),
        (type("SoldOutError", (Exception,), {"__module__": __name__})(), "rejected"),
        (imaplib.IMAP4.abort(), "unclear"),
        (type("ApiError", (Exception,), {"__module__": "google.genai.errors"})(), "unclear"),
        (EOFError(), "unclear"),
        (ConnectionError(), "unclear"),
        (PaymentError("no payment", NoAnswerError()), "unclear"),
        (PaymentError("no payment", [ConnectionResetError()]), "unclear"),
    ],
    ids=repr,
)
def test_only_a_cause_that_may_be_a_lost_reply_is_unclear(error, outcome):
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
