"""`amends saga retry` with filters, and the console's pages, during an outage and after it."""

import asyncio
import re
import threading
from collections import Counter
from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from amends import Rejected, Retry, RunningSaga, Saga, Service, Signal, SyncRunningSaga, TryLater
from amends.cli.console.pages import sagas as saga_pages
from amends.cli.operator import retries
from amends.cli.operator.labels import awaits_retry
from amends_coordinator.engine import waits as engine_waits
from amends_coordinator.grpc_api.servicers import listing
from tests.support.scenarios.operator_client import OperatorClient
from tests.support.scenarios.races import serving
from tests.support.waiting import pause

pytestmark = pytest.mark.slow

HOUR = timedelta(hours=1)
TWO_ATTEMPTS = Retry(initial_delay=HOUR, maximum_delay=HOUR, total_timeout=9 * HOUR, maximum_attempts=2)
RETRY_CHARGES = "saga retry --failing-method cloud.Cloud/Charge --rate 1000"

cloud = Service("cloud.Cloud", barrier=False)
decision = Signal("decision")


@dataclass
class Order:
    name: str


@dataclass
class Vendor:
    """The charges of "left" and "right" succeed only if both are in progress at once."""

    is_up: bool = False
    calls: Counter[str] = field(default_factory=Counter)
    pair: asyncio.Barrier = field(default_factory=lambda: asyncio.Barrier(2))
    may_replay: threading.Event = field(default_factory=threading.Event)


vendor = Vendor()


@cloud.step
async def create(order: Order) -> None:
    pass


@create.compensate
async def delete(order: Order) -> None:
    if order.name == "locked":
        raise Rejected("locked")
    if not vendor.is_up:
        raise ConnectionError


@cloud.step(compensation=False)
async def charge(order: Order) -> None:
    vendor.calls[order.name] += 1
    if not vendor.is_up or order.name == "broken":
        raise ConnectionError
    if order.name in ("left", "right"):
        await vendor.pair.wait()


@cloud.step(read_only=True)
async def poll(order: Order) -> None:
    raise TryLater("not yet", HOUR, polling=True)


@cloud.saga(timeout=24 * HOUR, signals=[decision])
async def purchase(saga: RunningSaga, order: Order) -> None:
    await saga.call(charge(order), retry=TWO_ATTEMPTS)


@cloud.saga(timeout=24 * HOUR)
async def regret(saga: RunningSaga, order: Order) -> None:
    retry = Retry(initial_delay=HOUR, maximum_delay=HOUR, total_timeout=9 * HOUR, maximum_refusal_count=1)
    await saga.call(create(order), compensation_retry=retry)
    raise Rejected("not wanted")


@cloud.saga(timeout=24 * HOUR, retry=TWO_ATTEMPTS, signals=[decision])
def buggy(saga: SyncRunningSaga, order: Order) -> None:
    if vendor.calls[order.name]:
        vendor.may_replay.wait(60)
    vendor.calls[order.name] += 1
    if not vendor.is_up:
        raise KeyError
    saga.receive(decision)


child = Saga("child", input=Order, timeout=9 * HOUR)
child.pivot("charge", charge(child.input), retry=TWO_ATTEMPTS)
parent = Saga("parent", input=Order, timeout=24 * HOUR)
parent.pivot("pay", child(parent.input))

patient = Saga("patient", input=Order, timeout=24 * HOUR)
patient.read_only("poll", poll(patient.input), retry=Retry(maximum_delay=HOUR, total_timeout=9 * HOUR))
patient.sleep("nap", HOUR, after=())
patient.wait_for("approval", Order, timeout=HOUR, after=())
patient.read_only("charge", charge(patient.input), retry=TWO_ATTEMPTS, after=())


@pytest.fixture(autouse=True)
async def outage(node, monkeypatch):
    monkeypatch.setitem(globals(), "vendor", Vendor())
    monkeypatch.setattr(retries, "POLL_S", 0.02)
    monkeypatch.setattr(engine_waits, "NOTICEABLE_US", 0)
    async with serving("cloud", cloud, node.address):
        yield


async def start_failing(node, function, *names):
    handles = [await node.client.start(function(Order(name)), saga_id=name) for name in names]
    for name in names:
        await OperatorClient(node, name).once(lambda saga: any(map(awaits_retry, saga.intents)))
    return handles


async def text_of(browser, path):
    page = (await browser.get(path)).text
    return " ".join(re.sub("<.*?>", "", page).split())


async def test_a_vendor_that_is_still_down_gets_three_calls_and_no_saga_loses_its_last_attempt(node, cli):
    handles = await start_failing(node, purchase, *"abcdef")

    for _ in range(2):
        output = await cli(RETRY_CHARGES, exit_code=1)
        assert "6 sagas: 0 recovered, 0 skipped, 3 still failing" in output
        assert "the others keep their schedule" in output
        assert "run the same command again" not in output
    assert vendor.calls == {"a": 1, "b": 1, "c": 1, "d": 3, "e": 3, "f": 3}

    vendor.is_up = True
    assert "6 recovered" in await cli(RETRY_CHARGES)
    await asyncio.gather(*(handle.result() for handle in handles))


async def test_a_success_lets_two_sagas_run_at_once_and_a_broken_saga_stops_nothing(node, cli):
    await start_failing(node, purchase, "left", "right", "first", "broken")
    vendor.is_up = True

    output = await cli(RETRY_CHARGES, exit_code=1)

    assert "3 recovered, 0 skipped, 1 still failing" in output


async def test_a_function_has_not_recovered_until_it_gets_further(node, cli, operator, monkeypatch):
    await start_failing(node, buggy, "s")

    with monkeypatch.context() as impatient:
        impatient.setattr(retries, "OUTCOME_WAIT_S", 0.3)
        try:
            assert "0 recovered" in await cli("saga retry --definition buggy", exit_code=1)
        finally:
            vendor.may_replay.set()
    await operator.once(lambda saga: any(map(awaits_retry, saga.intents)))

    vendor.is_up = True
    assert "1 recovered" in await cli("saga retry --definition buggy")


async def test_a_poll_a_sleep_and_a_wait_keep_their_time(node, cli, operator):
    def due_times(saga):
        return {call.step: call.next_attempt_time for call in saga.intents if call.next_attempt_time.seconds}

    handle = await node.client.start(patient, Order("s"), saga_id="s")
    await operator.once(lambda saga: sum(bool(call.last_error) for call in saga.intents) == 2)
    before = due_times(await handle.get())
    vendor.is_up = True

    assert "1 recovered" in await cli("saga retry --definition patient")

    del before["charge"]
    assert before.keys() == {"poll", "nap", "approval"}
    assert due_times(await handle.get()) == before
    assert "0 recovered, 1 skipped" in await cli("saga retry --definition patient")


async def test_a_hold_keeps_back_an_early_retry(node, cli, browser):
    await start_failing(node, purchase, "s")
    await cli("hold place participant cloud --reason maintenance")
    vendor.is_up = True

    output = await cli("saga retry --definition purchase", exit_code=1)

    assert "hold" in output
    assert vendor.calls == {"s": 1}
    assert "Retry now" not in await text_of(browser, "/sagas/s")


async def test_retry_needs_an_id_or_filters(cli):
    assert "either a saga's id or filters" in await cli("saga retry", exit_code=2)


async def test_a_stuck_saga_has_one_warning_and_retry_now_as_its_main_button(node, browser):
    await start_failing(node, purchase, "s")

    page = (await browser.get("/sagas/s")).text

    assert re.findall(r'class="notice" data-state="(\w+)"', page.partition('id="live"')[2]) == ["FAILING"]
    assert "The step charge is failing" in page
    assert re.findall(r'class="button primary"[^>]*>(.*?)<', page) == ["Retry now"]


async def test_a_parent_shows_why_its_child_is_stuck(node, browser):
    await node.client.start(parent, Order("s"), saga_id="s")

    async with asyncio.timeout(60):
        while "It is failing at charge" not in (text := await text_of(browser, "/sagas/s")):
            await pause()

    assert "raised ConnectionError" in text


async def test_a_filtered_list_has_a_count_and_errors(node, browser, monkeypatch):
    monkeypatch.setattr(saga_pages, "PAGE_SIZE", 2)
    await start_failing(node, purchase, *"abcd")

    text = await text_of(browser, "/sagas?definition=purchase")
    assert "4 sagas match" in text
    assert text.count("raised ConnectionError") == 2

    monkeypatch.setattr(listing, "COUNT_BATCH", 3)
    assert "3+ sagas match" in await text_of(browser, "/sagas?definition=purchase")


async def test_a_compensation_is_called_by_the_name_of_its_function(node, browser):
    await start_failing(node, regret, *"abc")
    locked = await node.client.start(regret(Order("locked")), saga_id="locked")
    await locked.wait()

    assert "The compensation delete, which undoes create, is failing" in await text_of(browser, "/")
    assert "The compensation delete, which undoes create, is failing" in await text_of(browser, "/sagas/a")
    assert "delete Compensation #1of create" in await text_of(browser, "/sagas/a")
    assert "delete, which undoes create: refused" in await text_of(browser, "/sagas/locked")
    assert "delete undoes create" in await text_of(browser, "/dead-letters")
