"""A step that must wait for Django's pool runs, or says so before its deadline."""

import asyncio
import threading

import grpc
import pytest
from django.db import connections
from django.db.backends.signals import connection_created
from sqlalchemy import text

from tests.support.barrier.declared_step import answer_naming, declared_step, is_try_later, sell_ticket
from tests.support.barrier.django_participant import django_database_at
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

OK = grpc.StatusCode.OK
SERIALIZABLE = 4


@pytest.fixture
async def database(empty_postgres):
    options = {"pool": {"min_size": 1, "max_size": 1}, "isolation_level": SERIALIZABLE}
    async with django_database_at(empty_postgres, CONN_MAX_AGE=0, OPTIONS=options) as database:
        yield database


@pytest.fixture
def pool(database):
    with connections[database.sessions].pool as pool:
        yield pool


async def queue_has(pool, count):
    await eventually(lambda: pool.get_stats()["requests_waiting"] == count, what=f"{count} wait in the pool")


async def test_starved_pool_is_named_before_the_deadline(database, pool):
    async with declared_step(database, sell_ticket) as call:
        with pool.connection():
            answer = await answer_naming("connection pool", call)
        assert is_try_later(answer)
        assert (await call(attempt=2)).code is OK
    assert database.effects() == ["ticket"]
    await eventually(lambda: pool.get_stats()["pool_available"] == 1, what="the abandoned wait returns its connection")


async def test_step_keeps_its_place_in_the_queue(database, pool):
    """The request behind the step keeps its connection until the step has answered."""
    async with declared_step(database, sell_ticket) as call:
        with pool.connection():
            step = asyncio.create_task(call(timeout_s=10))
            await queue_has(pool, 1)
            request = asyncio.create_task(asyncio.to_thread(pool.getconn))
            await queue_has(pool, 2)
        answer = await step
        pool.putconn(await request)
    assert answer.code is OK
    assert database.effects() == ["ticket"]


async def test_connection_that_waited_is_set_up_for_the_thread_of_its_step(database, pool):
    seen = []

    def set_up(connection, **_):
        with connections[connection.alias].cursor() as cursor:
            cursor.execute(f"SET app.thread = '{threading.get_ident()}'")

    def body(session):
        seen.append(session.execute(text("SHOW app.thread")).scalar_one() == str(threading.get_ident()))
        seen.append(session.execute(text("SHOW transaction_isolation")).scalar_one())

    connection_created.connect(set_up)
    try:
        async with declared_step(database, body) as call:
            with pool.connection():
                step = asyncio.create_task(call())
                await queue_has(pool, 1)
            assert (await step).code is OK
    finally:
        connection_created.disconnect(set_up)

    assert seen == [True, "serializable"]
