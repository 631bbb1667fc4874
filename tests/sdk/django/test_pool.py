"""Callers that wait for a saga share Django's pool of four connections with that saga's steps."""

import asyncio
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from weakref import WeakSet

import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.db import connections, transaction

from amends import Committed, Saga, SagaClient, Service, SyncSagaClient, embedded
from amends._client import django_pools
from amends._steps import django_connections
from amends.errors import UnsupportedRuntimeError
from tests.support.django_app import django_database

pytestmark = pytest.mark.slow

POOL_SIZE = 4
BOUND_S = 60


@dataclass
class Order:
    number: int


class Shop:
    """An application with one saga for each of its steps."""

    def __init__(self, alias):
        self.alias = alias
        self.runs = Counter()
        # A loaded machine must cause no retry.
        self.service = Service("pool.Shop", barrier=False, timeout=timedelta(seconds=20))
        self.client = self.sync = None
        self._everyone = threading.Barrier(POOL_SIZE, timeout=BOUND_S)

        @self.service.step
        def query(order: Order) -> None:
            self.runs[order.number] += 1
            self.sql("SELECT pg_sleep(0.05)")

        @self.service.step
        async def async_query(order: Order) -> None:
            self.runs[order.number] += 1
            await sync_to_async(self.sql)("SELECT 1")

        @self.service.step
        def parent(order: Order) -> None:
            self.fill_pool()
            self.run(order)

        @self.service.step
        def offline(order: Order) -> None:
            time.sleep(4 * django_pools.STARVED_S)

        self.query = query
        self.sagas = {}
        for name, step in {"query": query, "async_query": async_query, "parent": parent, "offline": offline}.items():
            saga = self.sagas[name] = Saga(name, input=Order)
            saga.pivot(name, step(saga.input))

    def sql(self, statement):
        with connections[self.alias].cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchone()[0] if cursor.description else None

    def fill_pool(self):
        """Take a connection, and wait until the other callers have theirs."""
        self.sql("SELECT 1")
        self._everyone.wait()

    def run(self, order, saga="query"):
        return self.sync.run(self.sagas[saga], order)

    def run_async_step(self, order):
        return self.run(order, "async_query")

    def wait(self, order):
        return self.sync.start(self.sagas["query"], order).wait()

    def watch(self, order):
        handle = self.sync.start(self.sagas["query"], order)
        return handle.end(list(handle.watch())[-1])

    def call(self, order):
        with self.sync.open() as saga:
            saga.call("query", self.query(order), read_only=True)
        return saga.outcome

    def commit(self, order):
        with self.sync.open() as saga:
            saga.commit(pivot=saga.defer("query", self.query(order)))
        return saga.outcome

    async def async_run(self, order):
        async with SagaClient(self.client.target) as client:
            return await client.run(self.sagas["query"], order)

    async def async_call(self, order):
        async with SagaClient(self.client.target) as client, client.open() as saga:
            await saga.call("query", self.query(order), read_only=True)
        return saga.outcome

    async def run_in_thread(self, order):
        return await sync_to_async(self.run, thread_sensitive=False)(order)


@pytest.fixture
async def shop(empty_postgres, tmp_path, monkeypatch):
    monkeypatch.setattr(django_pools, "STARVED_S", 0.3)
    monkeypatch.setattr(django_connections, "_shared", WeakSet())  # it is filled once, and this alias is new
    async with django_database(empty_postgres, CONN_MAX_AGE=0, OPTIONS={"pool": True}) as alias:
        shop = Shop(alias)
        async with embedded(f"sqlite:///{tmp_path}/ledger.db", services=[shop.service]) as shop.client:
            with SyncSagaClient(shop.client.target) as shop.sync:
                yield shop
        connections[alias].close_pool()


async def wsgi(view, count=POOL_SIZE):
    """Run requests at once, as a threaded server does. Return their results or errors."""

    def request(number):
        try:
            return view(Order(number))
        finally:
            connections.close_all()

    with ThreadPoolExecutor(count) as threads:
        requests = [asyncio.wrap_future(threads.submit(request, number)) for number in range(count)]
        return await asyncio.gather(*requests, return_exceptions=True)


async def asgi(view):
    async def request(number):
        async with ThreadSensitiveContext():
            try:
                return await view(Order(number))
            finally:
                await sync_to_async(connections.close_all)()

    return await asyncio.gather(*map(request, range(POOL_SIZE)))


def assert_each_ran_once(shop, outcomes):
    assert all(isinstance(each, Committed) for each in outcomes), outcomes
    assert list(shop.runs.values()) == [1] * len(outcomes)


@pytest.mark.parametrize("wait", [Shop.run, Shop.run_async_step, Shop.wait, Shop.watch, Shop.call, Shop.commit])
async def test_sync_views_query_and_then_wait(shop, wait):
    def view(order):
        shop.fill_pool()
        outcome = wait(shop, order)
        assert shop.sql("SELECT 1") == 1
        return outcome

    assert_each_ran_once(shop, await wsgi(view))


@pytest.mark.parametrize("server", ["asgi", "wsgi"])
@pytest.mark.parametrize("wait", [Shop.async_run, Shop.async_call, Shop.run_in_thread])
async def test_async_views_query_and_then_wait(shop, wait, server):
    async def view(order):
        await sync_to_async(shop.fill_pool)()
        return await wait(shop, order)

    outcomes = await (asgi(view) if server == "asgi" else wsgi(async_to_sync(view)))
    assert_each_ran_once(shop, outcomes)


async def test_steps_query_and_then_wait(shop):
    assert_each_ran_once(shop, await wsgi(partial(shop.run, saga="parent")))


async def test_more_views_and_steps_than_connections(shop):
    assert_each_ran_once(shop, await wsgi(lambda order: shop.sql("SELECT 1") and shop.run(order), 16))


@pytest.mark.parametrize("wait", [Shop.run, Shop.run_async_step, Shop.call])
async def test_the_wait_that_deadlocks_transactions_is_refused(shop, wait):
    def view(order):
        with transaction.atomic(shop.alias):
            shop.fill_pool()
            return wait(shop, order)

    outcomes = await wsgi(view)
    assert {type(each) for each in outcomes} == {Committed, UnsupportedRuntimeError}, outcomes
    assert "all 4 in Django's pool" in str(outcomes).replace("\\", "")


async def test_transactions_may_fill_the_pool_if_no_step_needs_it(shop):
    def view(order):
        with transaction.atomic(shop.alias):
            return shop.run(order, "offline")

    assert {type(each) for each in await wsgi(view, POOL_SIZE + 1)} == {Committed}


@pytest.mark.parametrize(
    "statement",
    [
        "DECLARE orders CURSOR WITH HOLD FOR SELECT 1",
        "SELECT pg_advisory_lock_shared(1)",
        "CREATE TEMPORARY TABLE cart ()",
        "SET search_path = tenant",
        "SET ROLE pg_read_all_data",
    ],
)
async def test_a_connection_with_session_state_is_kept(shop, statement):
    def view(order):
        if order.number:
            shop.sql(statement)
        shop.fill_pool()
        outcome = shop.run(order)
        assert (connections[shop.alias].connection is not None) == bool(order.number)
        return outcome

    assert_each_ran_once(shop, await wsgi(view))


async def test_a_connection_under_row_level_security_is_kept(shop):
    """PostgreSQL lists no custom parameter, so the next connection could belong to another tenant."""

    def prepare(order):
        shop.sql("CREATE TABLE invoice AS SELECT generate_series(0, 3) AS tenant")
        shop.sql("ALTER TABLE invoice ENABLE ROW LEVEL SECURITY")
        shop.sql("CREATE POLICY own ON invoice USING (tenant = current_setting('app.tenant')::int)")

    def view(order):
        shop.sql("SET ROLE pg_read_all_data")  # a superuser bypasses the policy
        shop.sql(f"SET app.tenant = {order.number}")
        shop.fill_pool()
        # Only now, because the pool would apply this option to a connection that it is still opening.
        connection = connections[shop.alias]
        connection.settings_dict["OPTIONS"]["assume_role"] = "pg_read_all_data"
        with suppress(UnsupportedRuntimeError):
            shop.run(order)
        return connection.connection is not None, shop.sql("SELECT tenant FROM invoice")

    assert await wsgi(prepare, 1) == [None]
    assert await wsgi(view) == [(True, tenant) for tenant in range(POOL_SIZE)]
