"""The log of a failed step or saga function has no sensitive field of its payloads."""

from contextlib import suppress
from datetime import timedelta

import httpx
import pytest
from pydantic import SecretStr
from sqlalchemy import create_engine, text

from amends import RunningSaga, Service, Signal
from amends.http import send
from amends.testing import FunctionFailedError, Rehearsal, StandsStillError, run

pytestmark = pytest.mark.security

LIMIT = timedelta(minutes=10)
CANARY = "secret-4242"
LONG_SECRET = f"{CANARY}{'x' * 400}{CANARY}"  # SQLAlchemy truncates it.


def rehearse(service, start, *signal):
    async def main():
        async with Rehearsal({"shop": [service]}) as rehearsal:
            await rehearsal.client.start(start, saga_id="s")
            if signal:
                await rehearsal.client.signal("s", *signal, event_id="1", raise_if_ignored=False)
            await rehearsal.settled("s")

    with suppress(FunctionFailedError, StandsStillError):
        run(main)


def test_failed_insert_does_not_log_its_secret(caplog):
    shop = Service("logs.Cards", barrier=False)

    @shop.step
    async def save(card: SecretStr) -> None:
        engine = create_engine("sqlite://")
        try:
            with engine.connect() as connection:
                connection.execute(text("INSERT INTO cards VALUES (:card)"), {"card": card.get_secret_value()})
        finally:
            engine.dispose()

    @shop.saga(timeout=LIMIT)
    async def order(saga: RunningSaga) -> None:
        await saga.pivot(save(SecretStr(LONG_SECRET)))

    rehearse(shop, order())

    assert "no such table: cards" in caplog.text
    assert "in save" in caplog.text
    assert "raised OperationalError again" in caplog.text
    assert CANARY not in caplog.text


def test_error_of_an_http_client_does_not_log_a_secret(caplog):
    shop = Service("logs.Payments", barrier=False, ignore_database_writes=True)

    @shop.step
    async def charge(card: SecretStr) -> None:
        def sign(_):
            raise ValueError(f"cannot sign {card.get_secret_value()}")

        async with httpx.AsyncClient(transport=httpx.MockTransport(lambda _: httpx.Response(200)), auth=sign) as client:
            await send(client, "POST", "http://127.0.0.1/charges")

    @shop.saga(timeout=LIMIT)
    async def order(saga: RunningSaga) -> None:
        await saga.pivot(charge(SecretStr(CANARY)))

    rehearse(shop, order())

    logged = [record.getMessage() for record in caplog.records if record.name == "amends.http"]
    assert "ValueError: cannot sign [REDACTED]" in logged[0]
    assert CANARY not in caplog.text


def test_failed_function_logs_no_secret_of_its_input_responses_or_signals(caplog):
    shop = Service("logs.Logins", barrier=False)
    code = Signal("code", SecretStr)

    @shop.step(read_only=True)
    async def token() -> SecretStr:
        return SecretStr(f"{CANARY}-token")

    @shop.saga(timeout=LIMIT, signals=[code])
    async def login(saga: RunningSaga, password: SecretStr) -> None:
        received = [password, await saga.call(token()), (await saga.receive(code)).value]
        raise ValueError(" and ".join(secret.get_secret_value() for secret in received))

    rehearse(shop, login(SecretStr(f"{CANARY}-password")), code, SecretStr(f"{CANARY}-code"))

    assert "ValueError: [REDACTED] and [REDACTED] and [REDACTED]" in caplog.text
    assert CANARY not in caplog.text
