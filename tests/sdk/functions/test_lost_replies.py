"""`rejects=` tells a decline from a lost reply, for each client library on real sockets."""

import asyncio
import json
import ssl
import urllib.error
import urllib.request
from datetime import timedelta
from functools import partial

import aiohttp
import grpc
import httpx
import httpx2
import pytest
import requests
import stripe
import trustme

from amends import Compensated, Retry, RunningSaga, Service, TryLater
from amends.testing import Rehearsal
from amends.v1 import saga_pb2
from tests.sdk.functions.lossy_server import (
    HALF_A_BODY,
    OK,
    close,
    corrupt_tls,
    frame,
    headers_frame,
    read_grpc,
    reset,
    serving,
    stall,
    status,
)
from tests.sdk.functions.lost_requests import HTTP_LOSSES, PATIENT_S, error_after
from tests.sdk.functions.shop import Item, Shop
from tests.support.ports import CLOSED_ADDRESS
from tests.support.rejections import PaymentError, error_of, is_rejection
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

GRPC_OK = {b":status": b"200", b"content-type": b"application/grpc"}
HALF_A_MESSAGE = headers_frame(GRPC_OK, ends_stream=False) + frame(0, b"\0\0\0\0\x09{")
GRPC_LOSSES = {
    "closed": (b"", close),
    "reset": (b"", reset),
    "timeout": (b"", stall),
    "closed in the message": (HALF_A_MESSAGE, close),
    "no trailers": (HALF_A_MESSAGE + frame(0, flags=1), close),
    "stream reset": (frame(3, (2).to_bytes(4)), close),
    "stream cancelled": (frame(3, (8).to_bytes(4)), close),
    "not HTTP/2": (b"garbage" * 9, close),
    "502": (headers_frame({b":status": b"502"}), close),
    "504": (headers_frame({b":status": b"504"}), close),
}


def trusting(ca_file):
    """Unlike a default context, this does not spend time on loading the system's certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca_file:
        context.load_verify_locations(ca_file)
    return context


def with_httpx(url, timeout_s=PATIENT_S, ca_file=None, library=httpx):
    library.post(url, timeout=timeout_s, verify=trusting(ca_file)).raise_for_status().json()


def with_httpx2(*arguments, **options):
    with_httpx(*arguments, **options, library=httpx2)


async def with_async_httpx(url, timeout_s=PATIENT_S, ca_file=None):
    async with httpx.AsyncClient(timeout=timeout_s, verify=trusting(ca_file)) as client:
        response = await client.post(url)
    response.raise_for_status().json()


def with_requests(url, timeout_s=PATIENT_S, ca_file=None):
    response = requests.post(url, timeout=timeout_s, verify=ca_file or True)
    response.raise_for_status()
    response.json()


def with_urllib(url, timeout_s=PATIENT_S, ca_file=None):
    try:
        with urllib.request.urlopen(url, b"", timeout_s, context=trusting(ca_file)) as response:  # noqa: S310 - loopback
            json.load(response)
    except urllib.error.HTTPError as error:
        error.close()
        raise


async def with_aiohttp(url, timeout_s=PATIENT_S, ca_file=None):
    async with (
        aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(sock_read=timeout_s), raise_for_status=True) as session,
        session.post(url, ssl=trusting(ca_file)) as response,
    ):
        await response.json()


def with_grpc(address, timeout_s=PATIENT_S, options=()):
    with grpc.insecure_channel(address, options) as channel:
        channel.unary_unary("/shop.Payments/Charge")(b"", timeout=timeout_s)


async def with_async_grpc(address, timeout_s=PATIENT_S, options=()):
    async with grpc.aio.insecure_channel(address, options) as channel:
        await channel.unary_unary("/shop.Payments/Charge")(b"", timeout=timeout_s)


BASE_ERRORS = {
    with_httpx: httpx.HTTPError,
    with_httpx2: httpx2.HTTPError,
    with_async_httpx: httpx.HTTPError,
    with_requests: requests.RequestException,
    with_urllib: urllib.error.URLError,
    with_aiohttp: aiohttp.ClientError,
}
each_http_client = pytest.mark.parametrize("post", list(BASE_ERRORS))
each_grpc_client = pytest.mark.parametrize("post", [with_grpc, with_async_grpc])


@pytest.fixture(autouse=True)
def _without_proxy(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")


@pytest.fixture
def warned(monkeypatch):
    """Collect the warnings of a step that runs outside a saga."""
    texts = []
    monkeypatch.setattr("amends._steps.python_steps.user_functions.emit", lambda text, **_: texts.append(text))
    return texts


@pytest.fixture(scope="module")
def certificates():
    authority = trustme.CA()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    with authority.cert_pem.tempfile() as ca_file:
        yield context, ca_file


@each_http_client
@pytest.mark.parametrize("loss", HTTP_LOSSES)
def test_lost_http_reply_is_no_rejection(post, loss):
    error = error_after(post, *HTTP_LOSSES[loss])

    assert not is_rejection(error)
    assert not is_rejection(error, BASE_ERRORS[post])
    assert is_rejection(error, read_only=True)


@each_http_client
@pytest.mark.parametrize("ending", [close, reset, corrupt_tls])
@pytest.mark.parametrize("reply", [b"", HALF_A_BODY], ids=["no reply", "half a body"])
def test_broken_tls_connection_is_no_rejection(post, reply, ending, certificates):
    context, ca_file = certificates
    error = error_after(partial(post, ca_file=ca_file), reply, ending, "https://", tls=context)

    assert not is_rejection(error)


@pytest.mark.parametrize("post", [with_httpx, with_requests, with_aiohttp])
def test_corrupt_gzip_is_no_rejection(post):
    assert not is_rejection(error_after(post, OK + b"Content-Encoding: gzip\r\nContent-Length: 4\r\n\r\noops"))


@pytest.mark.parametrize("post", [with_requests, with_aiohttp])
def test_html_in_place_of_json_is_no_rejection(post):
    assert not is_rejection(error_after(post, b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\n<html>"))


@pytest.mark.provokes("unclear-rejection")
@pytest.mark.parametrize("post", [requests.post, partial(httpx.post, verify=trusting(None))], ids=["requests", "httpx"])
def test_json_error_without_a_status_is_no_rejection(post):
    """The exception does not say whether the unreadable body was that of a decline or of a success."""

    def read_decline(url, timeout_s):
        response = post(url, timeout=timeout_s)
        try:
            raise PaymentError(response.json()["message"])
        except ValueError:
            raise PaymentError(response.text) from None

    assert not is_rejection(error_after(read_decline, b"HTTP/1.1 402 Payment Required\r\n\r\ndeclined"))


def test_json_error_of_requests_that_is_raised_or_quoted_is_no_rejection():
    truncated = error_after(with_requests, OK + b'\r\n{"id')
    wrapper = PaymentError(f"the charge failed: {truncated}")
    wrapper.__context__ = truncated

    assert not is_rejection(truncated, requests.RequestException)
    assert not is_rejection(wrapper)


@pytest.mark.parametrize("post", [with_httpx, with_urllib, with_aiohttp])
def test_json_error_of_the_standard_library_is_no_rejection(post, warned):
    """A body without a length ends at any close. A step that parses its own argument raises the same exception."""
    assert not is_rejection(error_after(post, OK + b'\r\n{"id'))
    assert "after a JSONDecodeError" in "".join(warned)


@each_http_client
@pytest.mark.parametrize("code", [400, 402, 500, 503])
def test_other_status_is_a_rejection_unless_it_is_a_server_error(post, code, warned):
    error = error_after(post, status(code))

    assert is_rejection(error) == (code < 500)
    assert is_rejection(error, BASE_ERRORS[post]) == (code < 500)
    assert (f"after HTTP status {code}" in "".join(warned)) == (code >= 500)


@each_http_client
def test_request_that_was_never_sent_is_a_rejection(post, certificates):
    context, _ = certificates
    with serving(b"", close, tls=context) as untrusted:
        assert is_rejection(error_of(post, f"https://{untrusted.address}"))

    assert is_rejection(error_of(post, f"http://{CLOSED_ADDRESS}"))


@each_grpc_client
@pytest.mark.parametrize("loss", GRPC_LOSSES)
def test_lost_grpc_reply_is_no_rejection(post, loss):
    error = error_after(post, *GRPC_LOSSES[loss], scheme="", read=read_grpc)

    assert not is_rejection(error)
    assert not is_rejection(error, grpc.RpcError)


@each_grpc_client
@pytest.mark.parametrize("code", [grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.RESOURCE_EXHAUSTED])
def test_grpc_decline_is_a_rejection_unless_its_response_may_have_been_too_large(post, code, warned):
    reply = headers_frame(GRPC_OK | {b"grpc-status": b"%d" % code.value[0]})
    with serving(reply, stall, read=read_grpc) as server:
        error = error_of(post, server.address)

    assert is_rejection(error) == (code is grpc.StatusCode.FAILED_PRECONDITION)
    assert ("after gRPC status" in "".join(warned)) == (code is grpc.StatusCode.RESOURCE_EXHAUSTED)


@each_grpc_client
@pytest.mark.parametrize(
    "message", [b"overloaded", b"charged, but the mailer failed to connect to all addresses"], ids=["own", "quoted"]
)
def test_unavailable_from_a_server_is_no_rejection(post, message):
    reply = headers_frame(GRPC_OK | {b"grpc-status": b"14", b"grpc-message": message})
    with serving(reply, stall, read=read_grpc) as server:
        error = error_of(post, server.address)

    assert error.details() == message.decode()
    assert not is_rejection(error)


@each_grpc_client
@pytest.mark.parametrize("policy", ["pick_first", "round_robin"])
def test_refused_grpc_connection_is_a_rejection(post, policy):
    error = error_of(post, CLOSED_ADDRESS, options=[("grpc.lb_policy_name", policy)])

    assert is_rejection(error)
    assert is_rejection(error, grpc.RpcError)


@pytest.mark.parametrize(
    ("make_cause", "rolls_back"),
    [
        (ConnectionRefusedError, True),
        (partial(error_of, with_grpc, CLOSED_ADDRESS), True),
        (ConnectionResetError, False),
    ],
    ids=["refused socket", "refused channel", "reset socket"],
)
@on_virtual_time
@pytest.mark.invariant("S6")
async def test_pivot_rolls_back_only_if_its_connection_never_opened(make_cause, rolls_back):
    cause = make_cause()
    service = Service("lost.Payments", barrier=False)

    @service.step(rejects=PaymentError)
    async def pay(item: Item) -> None:
        raise PaymentError from cause

    @service.saga(timeout=timedelta(hours=1))
    async def checkout(saga: RunningSaga, item: Item) -> None:
        await saga.pivot(pay(item))

    async with Rehearsal({"shop": [service]}) as rehearsal:
        handle = await rehearsal.client.start(checkout(Item()))
        await asyncio.sleep(900)
        saga = await handle.get()

    assert (saga.state == saga_pb2.Saga.STATE_COMPENSATED) == rolls_back
    assert saga.attention_required != rolls_back


def test_status_is_read_from_the_class_that_rejects_names():
    assert not is_rejection(error_after(with_requests, status(504)), requests.HTTPError)
    assert is_rejection(requests.HTTPError("no response"), requests.HTTPError)
    assert not is_rejection(stripe.APIError(http_status=502), stripe.StripeError)


def test_decline_in_a_successful_response_is_a_rejection():
    assert is_rejection(httpx.HTTPStatusError("declined", request=None, response=httpx.Response(200)))


def test_own_subclass_of_timeout_error_is_a_rejection():
    class LockTimeoutError(TimeoutError):
        pass

    assert is_rejection(LockTimeoutError(), LockTimeoutError)


def test_cause_may_be_a_group_or_a_cycle():
    cyclic = KeyError()
    cyclic.__cause__ = cyclic

    assert is_rejection(cyclic)
    assert not is_rejection(ExceptionGroup("", [cyclic, BrokenPipeError()]))


@pytest.mark.parametrize(
    ("reply", "undone"), [(b"", ["refund"]), (status(503), ["refund"]), (status(402), [])], ids=["closed", "503", "402"]
)
@on_virtual_time
async def test_saga_refunds_unless_the_reply_proves_a_decline(reply, undone):
    shop = Shop()

    @shop.service.step(rejects=PaymentError, retry=Retry(maximum_attempts=1))
    def charge_card(url: str) -> None:
        try:
            with_httpx(url)
        except httpx.HTTPError as error:
            raise PaymentError from error

    @charge_card.compensate
    def refund() -> None:
        shop.log.append("refund")

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.call(charge_card(f"http://{server.address}"))

    with serving(reply, close) as server:
        await shop.run(flow)

    assert server.charges == 1
    assert shop.log == undone


@pytest.mark.parametrize(
    ("make_cause", "options", "undone"),
    [
        (partial(error_after, with_httpx, b""), {}, ["refund"]),
        (partial(error_after, with_requests, b"", reset), {}, ["refund"]),
        (partial(error_after, with_httpx, b""), {"polling": True}, []),
        (partial(error_of, with_httpx, f"http://{CLOSED_ADDRESS}"), {}, []),
        (partial(error_after, with_httpx, status(429)), {}, []),
        (TimeoutError, {}, []),
    ],
    ids=["closed", "reset", "poll", "refused", "429", "lock timeout"],
)
@on_virtual_time
async def test_try_later_after_a_lost_reply_does_not_skip_the_refund(make_cause, options, undone):
    shop = Shop()
    cause = make_cause()

    @shop.service.step
    async def charge_card() -> None:
        raise TryLater("the bank is unreachable", **options) from cause

    @charge_card.compensate
    async def refund() -> None:
        shop.log.append("refund")

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.call(charge_card())

    async with shop.started(flow) as handle:
        await asyncio.sleep(5)
        await handle.abort("the customer cancelled")
        assert isinstance(await shop.end(handle), Compensated)

    assert shop.log == undone
