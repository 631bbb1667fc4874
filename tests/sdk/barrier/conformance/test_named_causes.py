"""A failure names its cause, and the log gives no advice that does not fit."""

import threading
from contextlib import suppress
from datetime import timedelta

import pytest
from sqlalchemy import text

import amends
from amends import Compensated, Retry, Saga
from tests.support.barrier.declared_step import Sale, declared_service, declared_step, sell_ticket, url_of
from tests.support.barrier.participant import database_at
from tests.support.waiting import eventually, eventually_blocking

pytestmark = [pytest.mark.conformance, pytest.mark.slow]

ADVICE = "blocked the event loop"


@pytest.mark.parametrize("kind", ["step", "pivot"])
async def test_failure_names_the_exception_of_an_action_that_never_committed(database, kind, tmp_path):
    service, sell = declared_service(database, lambda session: sell_ticket(session, None))
    sale = Saga("sale", input=Sale)
    retry = Retry(maximum_attempts=2, initial_delay=timedelta(milliseconds=10))
    getattr(sale, kind)("sell", sell(sale.input), retry=retry, timeout=timedelta(seconds=30))
    async with amends.embedded(f"sqlite:///{tmp_path}/sagas.db", services=[service], name="shop") as sagas:
        end = await sagas.run(sale, Sale())
    assert isinstance(end, Compensated)
    assert end.failure.reason == "NEVER"
    assert "raised IntegrityError" in end.failure.message
    assert "did not run and never will" in end.failure.message


async def time_out(database, body, caplog):
    async with declared_step(database, body) as call:
        with suppress(TimeoutError):
            await call(timeout_s=1)
        await eventually(lambda: "used up its timeout" in caplog.text, what="the handler has ended")


async def test_async_step_that_awaits_a_lock_is_not_blamed_for_blocking(database, caplog):
    if database.plain:
        pytest.skip("a sync step has a thread")
    options = {} if database.on_postgres else {"connect_args": {"timeout": 3}}
    lock = "LOCK TABLE effect" if database.on_postgres else "BEGIN IMMEDIATE"
    async with database_at(url_of(database), plain=False, **options) as waiting:
        with database.outside.begin() as rival:
            rival.execute(text(lock))
            await time_out(waiting, sell_ticket, caplog)
    assert ADVICE not in caplog.text


async def test_async_step_that_blocks_the_loop_is_blamed(sqlite_url, caplog):
    def block(_session):
        threading.Event().wait(1.5)

    async with database_at(sqlite_url, plain=False) as database:
        await time_out(database, block, caplog)
    assert ADVICE in caplog.text


@pytest.mark.parametrize("direction", ["action", "compensation"])
async def test_hung_transaction_is_named(database, direction, caplog):
    should_hang = threading.Event()

    def body(session):
        if should_hang.is_set():
            eventually_blocking(lambda: "outlived its deadline" in caplog.text, what="the handler is named")

    async with declared_step(database, body) as call:
        if direction == "compensation":
            await call()
        should_hang.set()
        with suppress(TimeoutError):
            await call(direction, timeout_s=1)
        await eventually(lambda: "used up its timeout" in caplog.text, what="the handler has ended")
    assert f"has outlived its deadline: the {direction} of step" in caplog.text
    assert "a barrier transaction" in caplog.text
