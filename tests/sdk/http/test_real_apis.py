"""`send` agrees with common APIs and clients: 202, `Retry-After`, bad credentials, proxies and OAuth (S3, S4)."""

import asyncio
import json
from datetime import timedelta

import httpx
import httpx2
import pytest
from authlib.integrations.httpx_client import AsyncOAuth2Client, OAuth2Client

from amends import Compensated, NotDone, Retry, Saga, Service, TryLater, WiringFault
from amends.http import HttpRejected, send
from amends.participant import step_context
from amends.testing import OperatorRequiredError, Rehearsal, run
from tests.sdk.http.api import Handler, hang, reply, reset
from tests.sdk.http.caller import KEY, OK, SOLD_OUT, TLS, UNKNOWN, Caller, a_step
from tests.sdk.http.steps import Stay

pytestmark = pytest.mark.slow

MINUTE = timedelta(minutes=1)
TOKEN = json.dumps({"access_token": "new", "token_type": "Bearer", "expires_in": 3_600}).encode()


@pytest.fixture(params=["async-httpx", "sync-httpx", "async-httpx2", "sync-httpx2"])
def call(request, api):
    return Caller(request.param.startswith("async"), api.url, httpx2 if request.param.endswith("2") else httpx)


def rehearse(kind, request, **options):
    """Run a saga whose only step awaits `request()`. Return the name of its outcome, or the reason of a rollback."""
    service = Service("mail.Mail", barrier=False, ignore_database_writes=True)

    @service.step
    async def post(stay: Stay) -> None:
        await request()

    async def recall(stay: Stay, _: None) -> None:
        pass

    if kind == "step":
        post.compensate(recall)
    saga = Saga("mail", input=Stay, timeout=timedelta(days=1))
    getattr(saga, kind)("post", post(saga.input), **options)

    async def main():
        async with Rehearsal({"mail": [service]}) as rehearsal:
            end = await rehearsal.run(saga, Stay())
            return end.reason if isinstance(end, Compensated) else type(end).__name__

    return run(main)


def mocked(*answers, **options):
    """Return a request to an API that repeats its last answer, and a list of the times at which it arrives."""
    times_s = []

    def answer(_):
        times_s.append(asyncio.get_running_loop().time())
        status, headers = answers[min(len(times_s), len(answers)) - 1]
        return httpx.Response(status, headers=headers)

    client = httpx.AsyncClient(transport=httpx.MockTransport(answer))
    return lambda: send(client, "POST", "http://127.0.0.1", **options), times_s


@pytest.mark.parametrize("direction", ["action", "compensation", "lookup"])
def test_listed_status_is_a_success(call, api, direction):
    api.script += [reply(status) for status in (202, 409, 200)]
    assert [call(a_step(direction), succeeded={202, 409}).status_code for _ in range(3)] == [202, 409, 200]


def test_202_is_an_unknown_outcome_that_names_its_cure(api):
    api.script += [reply(202)] * 4
    call = Caller(False, api.url)
    assert [type(call(**options)) for options in ({"succeeded": {202}}, {"polled": True})] == [OK, OK]
    assert all("succeeded={202}" in str(call(a_step(each))) for each in ("action", "compensation"))


@pytest.mark.virtual_time
@pytest.mark.parametrize("kind", ["step", "pivot", "retriable"])
def test_accepted_action_without_a_key_is_sent_once(kind):
    request, times_s = mocked((202, {}), key_header=None)
    if kind == "step":
        assert rehearse(kind, request) == "OUTCOME_UNKNOWN"
    else:
        with pytest.raises(OperatorRequiredError):
            rehearse(kind, request)
    assert len(times_s) == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("status", "asked", "retry", "waits_s"),
    [
        *((status, "60", None, 60) for status in (429, 403, 503, 202)),
        (429, "86400", None, 3_600),
        (429, "60", Retry(maximum_delay=timedelta(seconds=5)), 5),
    ],
    ids=["429", "403", "503", "202", "over an hour", "own maximum"],
)
def test_retry_after_sets_the_delay(status, asked, retry, waits_s):
    request, times_s = mocked((status, {"Retry-After": asked}), (200, {}))
    assert rehearse("pivot", request, retry=retry) == "Committed"
    first_s, second_s = times_s
    assert second_s - first_s == pytest.approx(waits_s, abs=1)


@pytest.mark.virtual_time
def test_requested_delay_uses_the_budget_of_an_unknown_outcome():
    request, times_s = mocked((503, {"Retry-After": "60"}))
    assert rehearse("step", request) == "OUTCOME_UNKNOWN"
    assert len(times_s) == 3  # the least that a default allows


def test_retry_after_survives_an_earlier_write(call, api):
    api.script += [reply(200), reply(429, Retry_After="60")]
    outcome = call.several(None, ("POST", "/", {}), ("POST", "/", {"name": "second"}))[-1]
    assert type(outcome) is UNKNOWN
    assert outcome.retry_after == MINUTE


@pytest.mark.parametrize("key", ["", "secret-key\n"], ids=["empty", "newline"])
def test_invalid_header_is_a_wiring_fault(call, api, key):
    assert type(call(headers={"Authorization": f"Bearer {key}"})) is WiringFault
    assert not api.seen


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    "options",
    [{"headers": {"Api-Key": "\u201ckey\u201d"}}, {"headers": {"Api-Key": None}}, {"json": object()}],
    ids=["header is not ASCII", "header is None", "body is not JSON"],
)
def test_request_that_cannot_be_built_rolls_a_pivot_back(options):
    request, times_s = mocked((200, {}), **options)
    assert rehearse("pivot", request, retry=Retry(maximum_refusal_count=1)) == "UNIMPLEMENTED"
    assert times_s == []


@pytest.mark.parametrize(
    ("behavior", "outcome"),
    [(reply(407), WiringFault), (reply(502), TryLater), (reset, TryLater)],
    ids=["407", "502", "reset"],
)
def test_failed_tunnel_sent_nothing(call, api, monkeypatch, behavior, outcome):
    monkeypatch.setattr(Handler, "do_CONNECT", Handler.handle_any, raising=False)
    call.settings["transport"] = call.transport(proxy=api.url)
    api.script.append(behavior)
    assert type(call(url=api.url.replace("http", "https"))) is outcome
    assert [each.method for each in api.seen] == ["CONNECT"]


def test_outcomes_agree_in_both_libraries(call, api, closed_url):
    api.script += [reply(422, Content_Encoding="gzip"), reply(422, Content_Length="999"), reset, reply(200)]
    outcomes = [type(call(rejected=SOLD_OUT, timeout=httpx.Timeout(30))) for _ in range(4)]
    assert outcomes == [HttpRejected, HttpRejected, UNKNOWN, call.library.Response]
    assert [type(call(url=url)) for url in (closed_url, "http://127.0.0.1:port/")] == [TryLater, WiringFault]


def oauth(client_class, api):
    """Return a client whose token has expired."""
    token = {"access_token": "old", "token_type": "Bearer", "expires_at": 1}
    grant = {"token_endpoint": f"{api.url}/token", "grant_type": "client_credentials"}
    return client_class("id", "secret", token=token, base_url=api.url, verify=TLS, trust_env=False, **grant)


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("script", "outcome"),
    [
        ([reply(503), reset, reply(200, TOKEN)], "Committed"),
        ([reply(401, b'{"error": "invalid_client"}')], "UNIMPLEMENTED"),
    ],
    ids=["renewed", "wrong secret"],
)
def test_sync_authlib_client_in_a_pivot(api, script, outcome):
    api.script += script
    with oauth(OAuth2Client, api) as client:
        retry = Retry(maximum_refusal_count=1)
        assert rehearse("pivot", lambda: asyncio.to_thread(send, client, "POST", "/bookings"), retry=retry) == outcome
    assert len(api.bookings) == (outcome == "Committed")


async def test_rate_limit_of_a_token_endpoint_sets_the_delay(api):
    api.script.append(reply(429, b'{"error": "too_many_requests"}', Retry_After="20"))
    async with oauth(AsyncOAuth2Client, api) as client:
        with step_context(a_step()), pytest.raises(TryLater) as raised:
            await send(client, "POST", "/bookings")
    assert raised.value.retry_after == timedelta(seconds=20)
    assert len(api.seen) == 1


async def test_async_authlib_client_keeps_its_renewed_token(api):
    async def attempt(timeout_s=30):
        with step_context(a_step(timeout_s=timeout_s)):
            try:
                return (await send(client, "POST", "/bookings")).status_code
            except NotDone as refusal:
                return type(refusal)

    api.script += [reply(503), reset, reply(401, b'{"error": "invalid_client"}'), reply(200, TOKEN)]
    async with oauth(AsyncOAuth2Client, api) as client:
        assert [await attempt() for _ in range(5)] == [TryLater, TryLater, WiringFault, 201, 201]
        sent = [(each.headers["Authorization"], each.headers["Idempotency-Key"]) for each in api.seen[4:]]
        assert sent == [("Bearer new", KEY)] * 2
    api.script.append(hang)
    async with oauth(AsyncOAuth2Client, api) as client:
        assert await attempt(timeout_s=0.2) is TryLater
