"""A rejection never quotes the value of a header that a library has refused, such as a token with a newline."""

import json
import urllib.request

import aiohttp
import httpx
import pytest
import requests
import urllib3

from amends import Rejected, Service
from amends._steps.errors.rejection_messages import refusal_message
from amends._steps.python_steps.user_functions import action_of
from tests.sdk.functions.lossy_server import close, serving
from tests.sdk.functions.lost_requests import PATIENT_S
from tests.sdk.functions.shop import Item
from tests.support.rejections import PaymentError, error_of

pytestmark = pytest.mark.slow

CANARY = "canary"
VALUES = {
    "no scheme": f"{CANARY}\n",
    "another scheme": f"Token {CANARY}\r\n",
    "punctuation": f"Bearer 7|{CANARY}:{CANARY}!\n",
    "quotes": f'Digest a="{CANARY}", b=\'{CANARY}\', c="\\{CANARY}"\n',
    "two lines": f"{CANARY}\n{CANARY}",
    "bytes": f"{CANARY}\n".encode(),
    "byte order mark": f"\ufeff{CANARY}\n",
    "tuple": (f"{CANARY}\n",),
}
QUOTES = {
    "str": lambda error: f"no payment: {error}",
    "repr": lambda error: f"no payment: {error!r}",
    "truncated": lambda error: f"no payment: {error}"[:-3],
    "JSON": lambda error: json.dumps({"no payment": str(error)}),
}


def with_httpx(url, headers):
    httpx.post(url, headers=headers, trust_env=False, verify=False)  # noqa: S501 - loading certificates is slow


def with_requests(url, headers):
    requests.post(url, headers=headers, timeout=PATIENT_S)


def with_urllib(url, headers):
    urllib.request.urlopen(urllib.request.Request(url, headers=headers))  # noqa: S310 - the test's own server


def with_urllib3(url, headers):
    with urllib3.PoolManager() as pool:
        pool.request("POST", url, headers=headers)


async def with_aiohttp(url, headers):
    async with aiohttp.ClientSession() as session:
        await session.post(url, headers=headers)


each_client = pytest.mark.parametrize("post", [with_httpx, with_requests, with_urllib, with_urllib3, with_aiohttp])


@pytest.fixture(autouse=True)
def _without_proxy(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")


def header_error(post, value):
    with serving(b"", close) as server:
        return error_of(post, f"http://{server.address}", {"X-Auth": value})


def caused_by(cause, error):
    error.__cause__ = cause
    return error


def stored_message(error):
    @Service("headers.Payments", barrier=False).step(rejects=type(error))
    def charge(item: Item) -> None:
        raise error

    with pytest.raises(Rejected) as raised:
        action_of(charge)(Item())
    return raised.value.message


@each_client
@pytest.mark.parametrize("value", VALUES)
def test_invalid_header_is_never_quoted(post, value):
    error = header_error(post, VALUES[value])

    assert CANARY not in stored_message(error)
    for quote in QUOTES.values():
        text = quote(error)
        wrapped = stored_message(caused_by(error, PaymentError(text)))
        refused = refusal_message(caused_by(error, Rejected(text)), text)

        assert "no payment" in wrapped
        assert CANARY not in wrapped
        assert "no payment" in refused
        assert CANARY not in refused


@pytest.mark.parametrize("post", [with_httpx, with_requests, with_urllib])
def test_words_around_the_value_are_kept(post):
    error = header_error(post, VALUES["quotes"])

    message = stored_message(caused_by(error, PaymentError(f"{error}; call us")))

    assert message.startswith(("Illegal header value", "Invalid"))
    assert message.endswith(" [REDACTED]; call us")


@pytest.mark.parametrize("post", [with_httpx, with_requests, with_urllib])
def test_value_is_dropped_from_a_copy_of_the_message_without_its_exception(post):
    error = header_error(post, VALUES["no scheme"])

    assert CANARY not in stored_message(PaymentError(f"no payment: {error}"))


def test_metadata_that_grpc_quotes_is_dropped():
    error = ValueError(f"metadata was invalid: {[('x-auth', VALUES['no scheme'])]}")

    assert stored_message(error) == "metadata was invalid: [REDACTED]"


def test_applications_own_words_about_metadata_are_kept():
    text = "the upload's metadata was invalid: the title is missing"

    assert stored_message(PaymentError(text)) == text
    assert refusal_message(Rejected(text), text) == text
