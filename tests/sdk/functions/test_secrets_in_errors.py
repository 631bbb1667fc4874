"""No text that amends builds from a value or an exception quotes a sensitive field.

`definition/functions/test_sensitive_errors.py` covers the messages of validators.
"""

import asyncio
import http.client
import json
import sys
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal

import httpx
import pytest
from pydantic import BaseModel, Field, SecretStr, TypeAdapter
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

from amends import DefinitionError, Rejected, Retry, RunningSaga, Saga, Service, TryLater, WiringFault
from amends._steps.python_steps.user_functions import action_of
from amends.cli.operator.errors import CommandError
from amends.cli.operator.payloads import pack_payload
from tests.sdk.functions.shop import Item, Shop
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

CANARY = "4242"
SECRET = f"{CANARY} it's/é\\{'x' * 400}{CANARY}"  # Libraries escape and truncate it.


class TakenError(Exception):
    pass


@dataclass
class Login:
    user: str = "ann"
    password: str = field(default="", repr=False)
    pin: int = field(default=0, repr=False)
    keys: dict[str, bytes] = field(default_factory=dict, repr=False)


def rejection_message(error, login=None):
    @Service("secrets.Users", barrier=False).step(rejects=type(error))
    def register(logins: list[Login]) -> None:
        raise error

    login = login or Login(password=SECRET, pin=942429, keys={"key-4242": b"\xff4242"})
    with pytest.raises(Rejected) as raised:
        action_of(register)(register.request(logins=[login]))
    return raised.value.message


def insert_twice(connection):
    connection.execute(text("CREATE TABLE users (token text UNIQUE)"))
    insert = text("INSERT INTO users VALUES (:token)")
    connection.execute(insert, {"token": SECRET})
    with pytest.raises(DBAPIError) as raised:
        connection.execute(insert, {"token": SECRET})
    return raised.value


def duplicate_key_error(url):
    engine = create_engine(url)
    with engine.connect() as connection:
        error = insert_twice(connection)
    engine.dispose()
    return error


def test_sqlalchemy_error_loses_its_parameters():
    message = rejection_message(duplicate_key_error("sqlite://"))

    assert message == "IntegrityError: UNIQUE constraint failed: users.token"


@pytest.mark.slow
@pytest.mark.every_driver
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
async def test_postgresql_error_loses_its_detail_line(postgres_database, driver):
    url = make_url(postgres_database).set(drivername=f"postgresql+{driver}")
    if driver == "asyncpg":
        engine = create_async_engine(url)
        async with engine.connect() as connection:
            error = await connection.run_sync(insert_twice)
        await engine.dispose()
    else:
        error = duplicate_key_error(url)
    wrapper = TakenError(f"taken: {error}")
    wrapper.__cause__ = error

    for raised in (error, error.orig, wrapper):
        message = rejection_message(raised, Login())  # The value need not come from the request.
        assert message.endswith('violates unique constraint "users_token_key"')
        assert CANARY not in message


@pytest.mark.parametrize(
    "quoted",
    [SECRET, repr(SECRET), 942429, {"key-4242": b"\xff4242"}, httpx.QueryParams(key=SECRET)],
    ids=["str", "repr", "int", "dict", "URL-encoded"],
)
def test_own_exception_loses_only_the_marked_values(quoted):
    message = rejection_message(TakenError(f"ann cannot use {quoted}"))

    assert message.startswith("ann cannot use ")
    assert "[REDACTED]" in message
    assert CANARY not in message


def test_validation_error_loses_its_input():
    with pytest.raises(ValueError, match=CANARY) as raised:
        TypeAdapter(list[bool]).validate_python([SECRET])

    assert rejection_message(raised.value) == "0: Input should be a valid boolean, unable to interpret input"


def test_http_error_loses_its_credentials_and_query():
    request = httpx.Request("POST", f"http://ann:{CANARY}@127.0.0.1/charges?key={CANARY}")
    with pytest.raises(httpx.HTTPStatusError) as raised:
        httpx.Response(402, request=request).raise_for_status()

    assert "'402 Payment Required' for url 'http://127.0.0.1/charges'" in rejection_message(raised.value)


class VendorError(Exception):
    def __str__(self):
        return "Your card was declined"


def wrapping(cause, *arguments):
    wrapper = TakenError(*arguments)
    wrapper.__context__ = cause
    return wrapper


@pytest.mark.parametrize(
    "wrap",
    [
        lambda cause: wrapping(cause, "no payment", cause),
        lambda cause: wrapping(cause, f"no payment: {cause!r}"),
        lambda cause: wrapping(cause, f"no payment: {cause}"),
        lambda cause: TakenError("no payment", cause),
        lambda cause: TakenError("no payment", [cause]),
        lambda cause: TakenError("no payment", {"error": cause}),
        lambda cause: TakenError("no payment", RuntimeError(cause)),
        lambda cause: TakenError("no payment", ExceptionGroup("both", [cause, KeyError()]), cause),
    ],
)
def test_cause_of_any_library_keeps_its_message_and_loses_its_repr(wrap):
    message = rejection_message(wrap(VendorError({"Signature": f"it's {CANARY}"})), Login())

    assert "no payment" in message
    assert "Your card was declined" in message
    assert CANARY not in message


@pytest.mark.parametrize(
    "quote",
    [
        lambda cause: [f"no payment: {cause!r}"[:-3]],
        lambda cause: [f"no payment: {cause!r}", 402],
        lambda cause: [json.dumps({"no payment": repr(cause)})],
    ],
    ids=["truncated", "escaped", "JSON"],
)
def test_repr_that_the_application_has_changed_is_dropped_too(quote):
    cause = VendorError({"Signature": f"it's {CANARY}"})
    message = rejection_message(wrapping(cause, *quote(cause)), Login())

    assert "no payment" in message
    assert CANARY not in message


def test_message_that_begins_with_the_name_of_its_class_is_kept():
    cause = RuntimeError("RuntimeError(409, 'version conflict')")

    assert rejection_message(wrapping(cause, f"{cause}"), Login()) == "RuntimeError(409, 'version conflict')"


def test_cause_without_a_message_of_its_own_keeps_only_its_plain_arguments():
    cause = RuntimeError("declined", 402, {"Signature": CANARY})

    assert rejection_message(wrapping(cause, f"{cause}"), Login()) == "declined, 402"
    assert rejection_message(wrapping(cause, f"{cause!r}"), Login()) == "RuntimeError: declined, 402"


@pytest.mark.parametrize(
    ("text", "kept"),
    [
        ("POST https://ann:4242@pay.test/v1?key=4242: declined", "POST https://pay.test/v1: declined"),
        ("url='https://pay.test?to=a@4242.test', no", "url='https://pay.test', no"),
        ("with url: /v1/charges?4242 (Caused by", "with url: /v1/charges (Caused by"),
        ("redis://:42@42@cache.test/0 is down", "redis://cache.test/0 is down"),
        ("see https://pay.test/#access_token=4242.", "see https://pay.test/."),
        ('{"url":"https://pay.test/?key=4242","why":"declined"}', '{"url":"https://pay.test/","why":"declined"}'),
    ],
)
def test_any_text_loses_the_credentials_of_urls(text, kept):
    assert rejection_message(TakenError(text), Login()) == kept


@pytest.mark.parametrize(
    ("text", "kept"),
    [
        ("{'Authorization': 'Bearer 4242', 'Age': '1'}", "{'Authorization': '[REDACTED]', 'Age': '1'}"),
        ("[(b'x-api-key', b'4242')]", "[(b'x-api-key', b'[REDACTED]')]"),
        ("{'apikey': '4242'}", "{'apikey': '[REDACTED]'}"),
        ("Illegal value b'Bearer made_up_42424242424242\\n'", "Illegal value b'Bearer [REDACTED]\\n'"),
        ("refused Bearer 7|made:up!42424242424242 twice", "refused Bearer [REDACTED] twice"),
        ("""{'Authorization': 'Digest a="4242", b="it\\'s 4242"'}""", "{'Authorization': '[REDACTED]'}"),
        (json.dumps(json.dumps({"Cookie": 'a="4242"', "Age": 1})), r'"{\"Cookie\": \"[REDACTED]\", \"Age\": 1}"'),
        ("Unsafe header value 'Token 4242\\n'; no", "Unsafe header value '[REDACTED]'; no"),
    ],
)
@pytest.mark.parametrize("library_error", [httpx.HTTPError, http.client.HTTPException])
def test_text_loses_its_headers_if_a_library_is_involved(text, kept, library_error):
    assert rejection_message(library_error(text), Login()) == kept
    assert rejection_message(wrapping(library_error("failed"), text), Login()) == kept


@pytest.mark.parametrize(
    "text",
    [
        "Sold out. Tea/coffee? Why?!",
        "write to ann@shop.test about order #7",
        "authorization: declined (51)",
        "Bearer authentication has failed",
        "2 KeyError(s) in your order: fix them",
        '{"cookie": "chocolate"} is sold out',
        "Basic monthly-with-annual-commitment is no longer offered",
        "Invalid header value 'Amount' in orders.csv",
    ],
)
def test_own_words_are_kept(text):
    assert rejection_message(wrapping(KeyError("tea"), text), Login()) == text


def test_own_words_are_kept_if_the_application_is_installed(monkeypatch):
    monkeypatch.setattr(sys.modules[__name__], "__file__", "/venv/site-packages/shop/users.py")
    text = '{"cookie": "chocolate"} is sold out'

    assert rejection_message(TakenError(text), Login()) == text


def test_marked_url_is_masked_as_a_whole():
    url = f"https://hooks.test/{CANARY}?wait=1"

    assert rejection_message(TakenError(f"{url} is taken"), Login(password=url)) == "[REDACTED] is taken"


def test_request_that_the_step_has_made_invalid_leaves_only_the_class():
    assert rejection_message(TakenError(SECRET), Login(user=None, password=SECRET)) == "TakenError"


MISTAKES = {
    "declared exception": lambda saga, step: saga.call(step(SECRET, "rejects")),
    "unexpected exception": lambda saga, step: saga.call(step(SECRET, "raises")),
    "result of the wrong type": lambda saga, step: saga.call(step(SECRET, "returns")),
    "argument of the wrong type": lambda saga, step: saga.call(step([SECRET], "")),
    "extra argument": lambda saga, step: saga.call(step("", "", SECRET)),
    "call in place of a name": lambda saga, step: saga.call(step(SECRET, ""), step(SECRET, "")),
    "call in place of an option": lambda saga, step: saga.call(step("", ""), retry=step(SECRET, "")),
    "call to compensate": lambda saga, step: saga.compensate(step(SECRET, "")),
    "value in place of a call": lambda saga, _: saga.call("pay", SECRET),
    "value in place of a compensation": lambda saga, step: saga.call(step("", ""), compensation=SECRET),
    "exception of the function": lambda *_: int(SECRET),
    "output of the wrong type": lambda *_: asyncio.sleep(0, SECRET),
}


@pytest.mark.parametrize("mistake", MISTAKES)
@on_virtual_time
async def test_stored_errors_of_a_saga_quote_no_secret(mistake):
    shop = Shop()

    @shop.service.step(rejects=TakenError, compensation=False, retry=Retry(maximum_attempts=1))
    async def sign_in(token: SecretStr, how: str) -> int:
        if how == "returns":
            return token.get_secret_value()
        raise (TakenError if how == "rejects" else KeyError)(token.get_secret_value())

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> int:
        return await MISTAKES[mistake](saga, sign_in)

    async with shop.started(flow) as handle:
        await asyncio.sleep(30)
        saga = await handle.get()

    stored = saga.failure.message + "".join(entry.last_error for entry in (*saga.intents, *saga.dead_letters))
    assert stored
    assert CANARY not in stored


def httpx_decline():
    request = httpx.Request("POST", f"https://pay.test/charges?key={CANARY}")
    httpx.Response(402, request=request).raise_for_status()


async def stored_errors_of(action):
    shop = Shop()

    @shop.service.step(compensation=False, retry=Retry(maximum_attempts=1))
    async def charge() -> None:
        action()

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.call(charge())

    async with shop.started(flow) as handle:
        await asyncio.sleep(30)
        saga = await handle.get()
    return saga.failure.message + "".join(intent.last_error for intent in saga.intents)


@pytest.mark.parametrize("refusal", [Rejected, TryLater, WiringFault])
@pytest.mark.parametrize("quote", [str, repr])
@on_virtual_time
async def test_own_refusal_that_quotes_a_library_loses_its_credentials(refusal, quote):
    def charge():
        try:
            httpx_decline()
        except httpx.HTTPError as error:
            raise refusal(f"no payment: {quote(error)}") from error

    stored = await stored_errors_of(charge)

    assert "'402 Payment Required' for url 'https://pay.test/charges'" in stored
    assert CANARY not in stored


@on_virtual_time
async def test_own_refusal_that_quotes_no_library_keeps_its_link():
    advice = "pay at https://shop.test/pay?order=7"

    def charge():
        try:
            httpx_decline()
        except httpx.HTTPError as error:
            raise Rejected(advice) from error

    assert advice in await stored_errors_of(charge)


def test_value_in_place_of_a_declared_call_is_not_quoted():
    with pytest.raises(DefinitionError, match="is given a value of type str:"):
        Saga("sign_in", input=Login).step("check", SECRET)


class Account(BaseModel):
    age: int = 0
    token: SecretStr | None = None
    logins: list[Login] = []
    by_name: dict[str, Login] = {}
    either: Login | Decimal | None = None
    born: datetime | None = Field(None, repr=False)
    codes: dict[int, int] = Field({}, repr=False)


def json_error(value):
    saga = Saga("open_account", input=Account)
    saga.step("do", Shop().do("tea"))
    with pytest.raises(CommandError) as raised:
        pack_payload(saga.definition(), value)
    return str(raised.value)


@pytest.mark.parametrize(
    "value",
    [
        {"token": 4242},
        {"born": CANARY},
        {"codes": {"4242": "x"}},
        {"codes": {"4242": 1, "04242": 2}},
        {"logins": {"password": CANARY}},
        {"logins": [{"pin": 4242.5}]},
        {"logins": [{"pin": 4242 * 10**30}]},
        {"logins": [{"keys": {"a].4242": 1}}]},
        {"by_name": {"a.b": {"password": 4242}}},
        {"by_name": {"a": {"pin": 4242.5}}},
        {"either": {"password": 4242}},
        [{"token": CANARY}],
    ],
    ids=str,
)
def test_invalid_json_of_the_cli_quotes_no_secret(value):
    assert CANARY not in json_error(value)


def test_invalid_json_still_names_the_field_and_quotes_other_values():
    assert json_error({"token": 1}).endswith(f"field token of {__name__}.Account: expected a string.")
    assert json_error({"logins": [{"user": 1}]}).endswith("expected a string, got 1.")
    assert "unknown field" in json_error({"tokn": 1})
