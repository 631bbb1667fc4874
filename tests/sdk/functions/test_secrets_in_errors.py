"""No text that amends builds from a value or an exception quotes a sensitive field.

`definition/functions/test_sensitive_errors.py` covers the messages of validators.
"""

import asyncio
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal

import httpx
import pytest
from pydantic import BaseModel, Field, SecretStr, TypeAdapter
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

from amends import DefinitionError, Rejected, Retry, RunningSaga, Saga, Service
from amends._operator.errors import CommandError
from amends._operator.payloads import pack_payload
from amends.participant._dispatch.user_functions import action_of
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
