"""Each answer of a real server gives the outcome that it proves, with both of httpx's clients (S3, S4)."""

import asyncio
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import httpx
import pytest

from amends import NotInStep, TryLater, WiringFault
from amends.http import HttpRejected, send
from amends.participant import step_context
from tests.sdk.http.api import drip_headers, endless, garbage, hang, reply, reset
from tests.sdk.http.caller import ACTION_KEY, KEY, OK, SOLD_OUT, TLS, UNKNOWN, Caller, a_step
from tests.support.waiting import GROWING_TIMEOUTS_S

TRACEPARENT = f"00-{'a' * 32}-{'b' * 16}-01"
DAY = timedelta(days=1)


@pytest.fixture(params=["async", "sync"])
def call(request, api):
    return Caller(request.param == "async", api.url)


@pytest.mark.parametrize("direction", ["action", "compensation", "lookup"])
def test_status_table(call, api, direction):
    table = {
        OK: (200, 201),
        TryLater: (429,),
        HttpRejected: (422,),
        WiringFault: (401, 403, 407, 511),
        UNKNOWN: (202, 302, 303, 307, 400, 404, 408, 409, 410, 500, 503),
    }
    call.settings["follow_redirects"] = True
    expected = {status: outcome for outcome, statuses in table.items() for status in statuses}
    api.script += [reply(status, Location="/login") for status in expected]

    assert {status: type(call(a_step(direction), rejected=SOLD_OUT)) for status in expected} == expected
    assert len(api.seen) == len(expected)


@pytest.mark.parametrize(
    "behavior",
    [
        reply(422, b""),
        reply(422, b"{"),
        reply(422, Content_Encoding="gzip"),
        reply(422, Content_Length="999"),
        endless(422, b"x" * 65_536, 0),
    ],
    ids=["empty", "invalid JSON", "invalid gzip", "truncated", "huge"],
)
def test_listed_status_is_a_rejection_whatever_the_body(call, api, behavior):
    api.script += [behavior, behavior]
    for rejected in (SOLD_OUT, lambda response: response.status_code == 422 and "SOLD_OUT"):
        outcome = call(rejected=rejected)
        assert outcome.reason == "SOLD_OUT"
        assert not outcome.sealed
        assert len(outcome.response.content) < 2 << 20


def test_broken_answer_is_unknown(call, api):
    api.script += [reset, garbage, reply(200, Content_Encoding="gzip"), reply(200, Content_Length="999")]
    assert [type(call()) for _ in range(4)] == [UNKNOWN] * 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("behavior", "outcome"),
    [(hang, UNKNOWN), (drip_headers, UNKNOWN), (endless(200), UNKNOWN), (endless(422), HttpRejected)],
    ids=["hang", "headers", "body", "body of a rejection"],
)
def test_deadline_covers_the_whole_exchange(call, api, behavior, outcome):
    call.settings["timeout"] = None
    began_s = time.monotonic()
    for timeout_s in GROWING_TIMEOUTS_S:
        api.script.append(behavior)
        result = call(a_step(timeout_s=timeout_s), rejected=SOLD_OUT)
        if type(result) is outcome:
            break
    assert type(result) is outcome
    assert time.monotonic() - began_s < 30, "the server stalls for 60 s or more"


def test_request_that_cannot_start_is_not_executed(call, api, closed_url):
    assert type(call(a_step(timeout_s=0))) is TryLater
    call.settings["transport"] = call.transport(retries=1_000)
    assert "refused" in call(url=closed_url).message
    call.settings["base_url"] = ""
    for url in ("/relative", "http://127.0.0.1:port/", "http://127.0.0.1:99999/", api.url.replace("http", "ftp")):
        assert type(call(url=url)) is WiringFault
    assert not api.seen


def test_exhausted_pool_is_not_executed(api):
    api.script.append(endless(200))
    limits = httpx.Limits(max_connections=1)
    timeout = httpx.Timeout(30, pool=0.01)
    client = httpx.Client(base_url=api.url, limits=limits, timeout=timeout, verify=TLS, trust_env=False)
    with client, client.stream("GET", "/"), step_context(a_step()), pytest.raises(TryLater, match="PoolTimeout"):
        send(client, "POST", "/")


def test_retry_after(call, api):
    later = (datetime.now(UTC) + DAY).strftime("%a, %d %b %Y %H:%M:%S GMT")
    seconds = {"7": 7, later: 86_400, "Sun Nov  6 08:49:37 1994": 0}
    seconds |= dict.fromkeys(["", "soon", "-1", "nan", "inf", "9" * 400, "Mon, 99 Jan 99999 00:00:00 GMT"])
    for text, expected in seconds.items():
        api.script.append(reply(429, Retry_After=text))
        delay = call().retry_after
        assert delay is None if expected is None else delay.total_seconds() == pytest.approx(expected, abs=0, rel=0.01)


def test_headers(call, api):
    call.settings["headers"] = {"Idempotency-Key": "the same for every request"}
    call(a_step(traceparent=TRACEPARENT, tracestate="a=b", baggage="user=1"), headers={"X-Own": "1"})
    call(key_header="PayPal-Request-Id", deadline_header=None)
    del call.settings["headers"]
    call(key_header=None)
    call(method="get", gone=bool)
    call(a_step("compensation"), use_action_key=True)

    first = api.seen[0].headers
    renamed = api.seen[1].headers
    assert [first[name] for name in ("traceparent", "tracestate", "baggage", "X-Own")] == [
        TRACEPARENT,
        "a=b",
        None,
        "1",
    ]
    assert 0 < int(first["Request-Timeout-Ms"]) < 30_000
    assert renamed["PayPal-Request-Id"] == KEY
    assert renamed["Request-Timeout-Ms"] is None
    assert [api.keys[0], *api.keys[2:]] == [KEY, None, None, ACTION_KEY]


def test_named_writes_keep_their_keys_in_any_order(call, api):
    writes = [("POST", "/", options) for options in ({}, {"name": "a"}, {"name": "b"})]
    call.several(a_step(), *writes)
    call.several(a_step(attempt=2), *reversed(writes))
    assert len(set(api.keys)) == len(api.bookings) == 3
    assert api.keys[:3] == api.keys[:2:-1]


def test_only_the_repeat_of_a_failed_write_shares_its_key(call, api):
    api.script += [reply(500), reply(200)]
    one = ("POST", "/", {"json": 1})
    other = ("POST", "/", {"json": 2})
    results = call.several(None, one, other, one, one)
    assert [type(each) for each in results] == [UNKNOWN, UNKNOWN, OK, UNKNOWN]
    assert "name=" in str(results[1])
    assert api.keys == [KEY, KEY]


@pytest.mark.parametrize("earlier", [200, 500])
def test_failure_after_a_write_is_unknown(call, api, closed_url, earlier):
    api.script += [reply(earlier), reply(429), reply(422), reply(401), reply(429)]
    later = [("POST", "/", {"name": name, "rejected": SOLD_OUT}) for name in "abc"]
    results = call.several(None, ("POST", "/", {}), *later, ("GET", "/", {}), ("GET", closed_url, {}))
    assert [type(each) for each in results[1:]] == [UNKNOWN] * 5


def test_reads_and_refused_writes_leave_a_rejection_clean(call, api):
    api.script += [reply(200), reply(500), reply(429), reply(422)]
    earlier = [("GET", "/", {}), ("POST", "/search", {"read_only": True}), ("POST", "/", {"name": "a"})]
    assert call.several(None, *earlier, ("POST", "/", {"rejected": SOLD_OUT}))[-1].reason == "SOLD_OUT"


def test_predicates(call, api):
    async def later(_):
        return False

    def code(response):
        return response.json()["code"]

    api.script += [reply(402, b'{"code": "no_funds"}'), reply(402, b'{"code": "secret-body: x"}')]
    assert [call(rejected=code).reason for _ in range(2)] == ["no_funds", "REJECTED"]
    api.script += [reply(402), reply(401), reply(500), reply(429), reply(402)]
    assert "predicate raised JSONDecodeError" in str(call(rejected=code))
    assert type(call(rejected=code)) is WiringFault
    assert [type(call(rejected=lambda _: True)) for _ in range(2)] == [UNKNOWN, TryLater]
    assert type(call(rejected=lambda response: later(response))) is UNKNOWN  # noqa: PLW0108 - hides the coroutine


def test_sealed(call, api):
    api.script += [reply(422)] * 5
    choices = [{422}, {400}, lambda _: True, lambda response: response.json()]
    assert [call(rejected=SOLD_OUT, sealed=each).sealed for each in choices] == [True, False, True, False]
    assert not call(method="GET", rejected=SOLD_OUT, sealed={422}).sealed


def test_try_later(call, api):
    def is_ours(response):
        return response.json()["ours"]

    api.script += [reply(503, Retry_After="7"), reply(502), reply(422)]
    assert call(try_later={503}).retry_after.total_seconds() == 7
    assert type(call(try_later={503})) is UNKNOWN
    assert type(call(try_later={422}, rejected=SOLD_OUT)) is TryLater

    ours = b'{"ours": true}'
    api.script += [reply(503, ours), reply(503), reply(303, ours), reply(200, ours)]
    assert [type(call(try_later=is_ours)) for _ in range(4)] == [TryLater, UNKNOWN, UNKNOWN, OK]


def test_try_later_does_not_cover_an_earlier_write(call, api):
    api.script += [reply(200), reply(503)]
    results = call.several(None, ("POST", "/", {}), ("POST", "/", {"name": "a", "try_later": {503}}))
    assert [type(result) for result in results] == [OK, UNKNOWN]


def test_gone(call, api):
    def outcome(direction, behavior, **options):
        api.script.append(behavior)
        return call(a_step(direction), "DELETE", gone=lambda response: response.json()["ours"], **options)

    ours = b'{"ours": true}'
    assert [outcome("compensation", reply(status, ours)).status_code for status in (404, 410)] == [404, 410]
    assert outcome("lookup", reply(404, ours)).code.name == "NOT_FOUND"
    assert outcome("lookup", reply(422), rejected=SOLD_OUT).code.name == "FAILED_PRECONDITION"
    assert outcome("compensation", reply(404), rejected={404: "NO"}).code.name == "FAILED_PRECONDITION"
    for direction, behavior in (("action", reply(404, ours)), ("compensation", reply(404)), ("lookup", reply(404))):
        assert type(outcome(direction, behavior)) is UNKNOWN


def test_accepted_counts_only_for_a_polled_action(call, api):
    api.script += [reply(202)] * 2
    assert [type(call(a_step(each), polled=True)) for each in ("action", "compensation")] == [OK, UNKNOWN]


def test_expired_key_is_not_repeated(call, api):
    assert type(call(a_step(attempt=2, age=2 * DAY), key_lifetime=DAY)) is UNKNOWN
    assert type(call(a_step("compensation", age=2 * DAY), key_lifetime=DAY, use_action_key=True)) is UNKNOWN
    assert not api.seen
    for step in (a_step(age=2 * DAY), a_step("compensation", age=2 * DAY), a_step(attempt=2, age=DAY / 2)):
        assert type(call(step, key_lifetime=DAY)) is OK


def test_hooks_that_raise_change_no_outcome(call, api):
    call.settings["event_hooks"] = {"response": [call.hook(httpx.Response.raise_for_status)]}
    api.script += [reply(422), reply(429), reply(404), reply(500)]
    assert type(call(rejected=lambda response: "html" in response.text)) is HttpRejected
    assert [type(call(a_step("compensation"), gone=lambda _: True)) for _ in range(3)] == [TryLater, OK, UNKNOWN]


class Renewing(httpx.Auth):
    """Gets a new token after any error, and sends a copy of the request again."""

    token = "old"

    def auth_flow(self, request):
        request.headers["Authorization"] = self.token
        if (yield request).is_error:
            yield httpx.Request("POST", request.url.join("/token"))
            self.token = "new"
            yield httpx.Request(request.method, request.url, headers={"Authorization": self.token})


@pytest.mark.parametrize(("status", "outcome"), [(401, WiringFault), (500, UNKNOWN)])
def test_auth_flow_renews_its_token_but_does_not_resend(call, api, status, outcome):
    call.settings["auth"] = Renewing()
    api.script += [reply(status), reply(200)]
    assert [type(call(url="/bookings")) for _ in range(2)] == [outcome, OK]
    seen = [(each.path, each.headers["Authorization"]) for each in api.seen]
    assert seen == [("/bookings", "old"), ("/token", None), ("/bookings", "new")]


class Retrying(httpx.BaseTransport, httpx.AsyncBaseTransport):
    """Discards the first result, and sends the request again."""

    def __init__(self, inner):
        self._inner = inner

    def handle_request(self, request):
        with suppress(httpx.TransportError):
            self._inner.handle_request(request).close()
        return self._inner.handle_request(request)

    async def handle_async_request(self, request):
        with suppress(httpx.TransportError):
            await (await self._inner.handle_async_request(request)).aclose()
        return await self._inner.handle_async_request(request)


@pytest.mark.parametrize(("first", "outcome"), [(reply(503), UNKNOWN), (reset, UNKNOWN), (reply(429), TryLater)])
def test_transport_does_not_resend(call, api, first, outcome):
    call.settings["transport"] = Retrying(call.transport())
    api.script += [first, reply(422)]
    assert type(call(rejected=SOLD_OUT)) is outcome
    assert len(api.seen) == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        *(({"rejected": {status: "NO"}}, "only a 4xx") for status in (200, 302, 429, 500)),
        ({"rejected": {"422": "NO"}}, "integers"),
        ({"rejected": {422: ""}}, "needs a reason"),
        ({"rejected": {422}}, "statuses with reasons"),
        ({"rejected": asyncio.sleep}, "sync function"),
        *(({"succeeded": {status}}, "cannot prove a success") for status in (100, 404, 429, 500)),
        ({"succeeded": 202}, "succeeded must be"),
        ({"succeeded": ["202"]}, "in succeeded must be integers"),
        ({"succeeded": {422}, "rejected": SOLD_OUT}, "in both"),
        ({"sealed": True}, "sealed must be"),
        ({"sealed": [500]}, "only a 4xx"),
        ({"sealed": [422], "name": "a"}, "whole step"),
        ({"try_later": 503}, "try_later must be"),
        *(({"try_later": [status]}, "not a 4xx or 5xx") for status in (200, 302, "503")),
        ({"try_later": {409}, "succeeded": {409}}, "in both"),
        ({"gone": {404}}, "from a proxy"),
        ({"key_lifetime": 60}, "timedelta"),
        ({"key_lifetime": -DAY}, "positive"),
        ({"key_header": "two words"}, "header name"),
        ({"headers": {"idempotency-key": "1"}}, "sets Idempotency-Key itself"),
        ({"headers": [(b"IDEMPOTENCY-KEY", b"1")]}, "sets Idempotency-Key itself"),
        ({"follow_redirects": True}, "unexpected keyword"),
        ({"json": object()}, "not JSON serializable"),
        ({"method": "/bookings"}, "HTTP method"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_argument_sends_nothing(api, options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        Caller(False, api.url)(**options)
    assert not api.seen


def test_misplaced_call_sends_nothing(api):
    async def block_the_loop():
        send(client, "POST", "/")

    with httpx.Client(base_url=api.url, verify=TLS) as client:
        with pytest.raises(NotInStep, match="only in a step's handler"):
            send(client, "POST", "/")
        with step_context(step := a_step()), pytest.raises(TypeError, match="block the event loop"):
            asyncio.run(block_the_loop())
        with step_context(step), pytest.raises(NotInStep, match="has returned"):
            send(client, "POST", "/")
    assert not api.seen
