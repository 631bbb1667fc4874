"""Provokes a client library's exception, and shows what a step with `rejects=` makes of it."""

import asyncio

import pytest

from amends import Rejected, Service
from amends._shared.catalogue.emitting import Collector, current_collector
from amends.participant._dispatch.python_steps.user_functions import action_of
from amends.participant.errors import OutcomeUnknownError
from tests.sdk.functions.lossy_server import HALF_A_BODY, OK, close, reset, serving, stall, status
from tests.sdk.functions.shop import Item

PATIENT_S = 30
IMPATIENT_S = 0.1
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
HTTP_LOSSES = {
    "closed": (b"", close),
    "reset": (b"", reset),
    "timeout": (b"", stall),
    "closed in the status line": (b"HTTP/1.1 2", close),
    "closed after 100 Continue": (b"HTTP/1.1 100 Continue\r\n\r\n", close),
    "closed in the headers": (OK + b"Content-Length: 20\r\nDa", close),
    "closed in the body": (HALF_A_BODY, close),
    "reset in the body": (HALF_A_BODY, reset),
    "timeout in the body": (HALF_A_BODY, stall),
    "closed in a chunk": (CHUNKED + b"9\r\n{", close),
    "no last chunk": (CHUNKED + b"2\r\n{}\r\n", close),
    "invalid chunk": (CHUNKED + b"zz\r\n{}\r\n", close),
    "not HTTP": (b"garbage\r\n\r\n", close),
    "endless header": (OK + b"X: " + b"x" * 200_000, close),
    "502": (status(502), close),
    "504": (status(504), close),
}


class PaymentError(Exception):
    pass


def error_of(post, *arguments, **options):
    try:
        if coroutine := post(*arguments, **options):
            asyncio.run(coroutine)
    except Exception as error:  # noqa: BLE001 - each library has its own classes
        return error
    pytest.fail("the request succeeded")


def is_rejection(error, rejects=PaymentError, **declared):
    """Run a step that wraps the error in its `PaymentError`, unless `rejects` names the error's own class."""

    @Service("lost.Payments", barrier=False).step(rejects=rejects, **declared)
    def charge(item: Item) -> None:
        if isinstance(error, rejects):
            raise error
        raise PaymentError from error

    with pytest.raises((Rejected, PaymentError, OutcomeUnknownError, type(error))) as raised:
        action_of(charge)(Item())
    return raised.type is Rejected


def error_after(post, reply, ending=close, scheme="http://", **options):
    with serving(reply, ending, **options) as server:
        error = error_of(post, scheme + server.address, IMPATIENT_S if ending is stall else PATIENT_S)
    assert server.charges == 1 or ending is stall  # On a busy machine, the timeout may come first.
    return error


def outcome_of(error, rejects=PaymentError):
    """Return "rejected", "unknown", or "unclear" for an unknown outcome that gets a notice."""
    collector = Collector()
    token = current_collector.set(collector)
    try:
        if is_rejection(error, rejects):
            return "rejected"
    finally:
        current_collector.reset(token)
    return "unclear" if collector.notices else "unknown"


def vendor_module(name):
    return pytest.importorskip(name, reason=f"{name} is not installed; `make vendor-libraries` installs it")
