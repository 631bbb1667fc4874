"""A real participant whose only slot is taken through another node."""

import asyncio
import json
import threading
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta

import httpx
import pytest

from amends import ParticipantServer, Retry, Saga, Service
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from tests.support.scenarios.commands import cli, until_listed
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import eventually, pause

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

LIMITS = ["concurrency", "threads", "capacity"]
HOUR = timedelta(hours=1)


@dataclass
class Order:
    pass


class Shop:
    """Each shipment keeps the store's one slot until the test lets it `finish`."""

    def __init__(self, limit, *, budget, ship_timeout=timedelta(seconds=100)):
        self.limit = limit
        self.calls = []
        self.finish = threading.Semaphore(0)
        self.store = Service("two.Store", barrier=False, concurrency=1 if limit == "concurrency" else None)
        self.bank = Service("two.Bank", barrier=False)

        @self.store.step
        def ship(_: Order) -> None:
            self.calls.append("ship")
            self.finish.acquire(timeout=120)

        @self.store.step
        def reserve(_: Order) -> None:
            self.calls.append("reserve")

        @self.store.step
        def release(_: Order) -> None:
            self.calls.append("release")

        @self.bank.step
        async def pay(_: Order) -> None: ...

        @self.bank.step
        async def refund(_: Order) -> None:
            self.calls.append("refund")

        self.shipment = Saga("shipment", input=Order)
        self.shipment.pivot("ship", ship(Order()), timeout=ship_timeout)
        self.order = Saga("order", input=Order)
        self.order.step("pay", pay(Order())).compensated_by(refund(Order()), by_key=True)
        reserved = self.order.step("reserve", reserve(Order()))
        reserved.compensated_by(release(Order()), by_key=True, retry=Retry(total_timeout=budget))
        self.order.wait_for("approval", Order)

    @asynccontextmanager
    async def blocked(self, tmp_path, ledger_url):
        """Yield two nodes. The first has the slot and a backlog, and the second has an order that can be aborted."""
        options = {} if self.limit == "concurrency" else {self.limit: 1}
        settings = {"ledger_url": ledger_url, "stop_grace_s": 0.1, "connect_gate_s": 20}
        async with (
            in_process_coordinator(tmp_path, **settings) as first,
            in_process_coordinator(tmp_path, **settings) as second,
        ):
            store = ParticipantServer("store", coordinator=second.address, **options)
            store.add(self.store)
            bank = ParticipantServer("bank", coordinator=second.address)
            bank.add(self.bank)
            async with store, bank:
                try:
                    await store.announced()
                    await bank.announced()
                    order = await second.client.start(self.order, Order(), saga_id="order")
                    await order.step_response("reserve", timeout=timedelta(seconds=60))
                    for number in range(11):
                        await first.client.start(self.shipment, Order(), saga_id=f"shipment-{number}")
                    await eventually(lambda: "ship" in self.calls, what="the first shipment")
                    yield first, second
                finally:
                    self.finish.release(100)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.invariant("L2")
async def test_compensation_behind_a_hung_handler_stops_blocking_after_its_budget(postgres_ledger, tmp_path, limit):
    """The shipment times out at the first node, so the second has no unanswered attempt of its own."""
    shop = Shop(limit, budget=timedelta(seconds=1), ship_timeout=timedelta(seconds=3))
    async with shop.blocked(tmp_path, postgres_ledger) as (_, second):
        await second.client.abort("order")
        await eventually(lambda: "refund" in shop.calls, what="the refund")
        assert shop.calls == ["reserve", "ship", "refund"]


@pytest.mark.invariant("S13")
async def test_compensation_behind_a_call_within_its_timeout_spends_no_budget(postgres_ledger, tmp_path):
    shop = Shop("concurrency", budget=timedelta(seconds=1))
    async with shop.blocked(tmp_path, postgres_ledger) as (first, second):
        await second.client.abort("order")
        await until_listed(first, "two.Store/Release", "participant", "queues")
        await pause(2)  # twice the budget
        shop.finish.release(100)
        await eventually(lambda: "refund" in shop.calls, what="the refund")

        assert shop.calls.index("release") < shop.calls.index("refund")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.invariant("L2")
async def test_compensation_goes_before_the_backlog_of_another_node(postgres_ledger, tmp_path, limit):
    shop = Shop(limit, budget=HOUR)
    async with shop.blocked(tmp_path, postgres_ledger) as (first, second):
        await second.client.abort("order")
        await until_listed(first, "two.Store/Release", "participant", "queues")
        for _ in range(3):
            await pause(1)  # the length of a shipment
            started = len(shop.calls)
            shop.finish.release()
            await eventually(lambda: len(shop.calls) > started, what="the next call")  # noqa: B023 - awaited at once
            if "release" in shop.calls:
                break

        assert "release" in shop.calls


@pytest.mark.exhaustive
async def test_handler_that_keeps_the_capacity_after_its_deadline_is_no_healthy_backlog(postgres_ledger, tmp_path):
    """The coordinator counts the slot as free again, so only the participant knows that it is full."""
    shop = Shop("capacity", budget=HOUR, ship_timeout=timedelta(seconds=1))
    async with shop.blocked(tmp_path, postgres_ledger) as (_, second):
        await until_listed(second, "none of these calls has been answered", "participant", "queues")
        shop.finish.release(100)
        await eventually(lambda: shop.calls.count("ship") >= 11, what="every shipment")


@pytest.mark.exhaustive
async def test_cli_and_console_at_another_node_show_the_line_that_stands_still(postgres_ledger, tmp_path):
    shop = Shop("concurrency", budget=HOUR)
    async with (
        shop.blocked(tmp_path, postgres_ledger) as (first, second),
        serve_console(Config(coordinator=second.address, port=0)) as url,
        httpx.AsyncClient(base_url=url, trust_env=False, timeout=30) as browser,
    ):
        table = await until_listed(second, "none of these calls has been answered", "participant", "queues")
        assert "room in the limit for two.Store" in table
        stalled = await cli(second, "saga", "list", "--definition", "shipment", "--stalled-for", "1s")
        assert stalled.count("shipment-") == 11
        (queue,) = json.loads(await cli(second, "participant", "queues", "--json"))["queues"]
        assert queue["method"] == "two.Store/Ship"
        assert queue["replyRate"] == 0
        assert int(queue["length"]) <= 10  # some may be on their way to be turned away
        assert "two.Store/Ship" in (await browser.get("/participants")).text
        async with asyncio.timeout(60):
            while "The queue of store stands still" not in (page := (await browser.get("/")).text):
                await pause(0.5)
        assert "All clear" not in page

        await cli(first, "hold", "place", "participant", "store", "--reason", "<b>repair</b>")
        assert "on hold (participant store)" in await until_listed(second, "on hold", "saga", "get", "shipment-10")
        assert "&lt;b&gt;repair" in (await browser.get("/participants")).text
