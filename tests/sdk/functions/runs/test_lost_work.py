"""A cancellation that would lose work stops the run, and the cure that its error names works."""

import asyncio
from contextlib import suppress

import pytest

from amends import Committed, RunningSaga, Signal, StepFailed
from amends.cli.operator.functions import function_notes
from tests.sdk.functions.shop import MINUTE, SECOND, Event, Item, at, fault_code, first_of
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]


def order_with_a_refused_gift(shop, method="call", **options):
    shipment = shop.down_until(600, "ship")

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("pay", shop.do("pay"))
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(getattr(saga, method)("ship", shipment, **options))
                group.create_task(saga.try_call("gift", shop.do("gift", 1, is_refused=True)))
        except* StepFailed:
            pass

    return flow


def sale_with_a_deadline(shop, method="call", cure=""):
    invoice = shop.down_until(600, "invoice")

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        async def sell():
            await saga.pivot("pay", shop.do("pay", 1))
            if cure == "cancel":
                timer.cancel()
            await getattr(saga, method)("invoice", invoice)
            await saga.call("ship", shop.do("ship"))

        timer = asyncio.create_task(saga.sleep("deadline", 20 * SECOND, past_pivot=cure == "past_pivot"))
        sale = asyncio.create_task(sell())
        await asyncio.wait([timer])
        if not timer.cancelled():
            sale.cancel()
            await saga.call("expire", shop.do("expire"))
        await asyncio.wait([sale])

    return flow


STOP = Signal("stop", Event)
TIMERS = {
    "sleep": lambda saga: saga.sleep("deadline", 20 * SECOND),
    "wait_for": lambda saga: saga.wait_for("stop", Event, timeout=20 * SECOND),
    "receive": lambda saga: saga.receive(STOP, timeout=20 * SECOND),
    "past_pivot": lambda saga: saga.wait_for("stop", Event, timeout=20 * SECOND, past_pivot=True),
}


def slow_sale(shop, timer="sleep", delay="sleep", reaction="cancel"):
    async def sell(saga):
        await saga.pivot("pay", shop.do("pay", 1))
        if delay == "sleep":
            await saga.sleep("cool_off", MINUTE)
        elif delay == "wait_for":
            await saga.wait_for("go", Event)
        elif delay == "retriable":
            await saga.retriable("invoice", shop.do("invoice", 60))
        else:
            async with saga.savepoint():
                await saga.call("invoice", shop.do("invoice", 60))
        await saga.call("ship", shop.do("ship"))

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        sale = asyncio.create_task(sell(saga))
        with suppress(StepFailed):
            await TIMERS[timer](saga)

        if reaction == "await":
            await sale
        elif reaction == "cancel":
            sale.cancel()
            await saga.sleep("replay", 2 * MINUTE)
        elif reaction == "listen":
            await saga.receive(STOP)
            sale.cancel()

    return flow


@on_virtual_time
async def test_shipment_that_a_task_group_cancels_stops_the_commit(shop):
    assert await shop.fault(order_with_a_refused_gift(shop)) == "cancelled-effect"


@on_virtual_time
async def test_operator_sees_which_step_was_withdrawn(shop):
    async with shop.started(order_with_a_refused_gift(shop, "try_call")) as handle:
        assert isinstance(await shop.end(handle), Committed)
        notes = dict(function_notes(await handle.get()))

    assert notes["cancelled"] == "the function cancelled ship, which will not run"


@pytest.mark.parametrize(
    ("method", "options", "log"),
    [
        ("retriable", {}, ["pay", "ship"]),
        ("call", {"compensation": False}, ["pay", "ship"]),
        ("try_call", {}, ["pay"]),
        ("call", {"read_only": True}, ["pay"]),
    ],
)
@on_virtual_time
async def test_step_that_says_whether_it_must_run_gets_no_warning(shop, method, options, log):
    assert isinstance(await shop.run(order_with_a_refused_gift(shop, method, **options)), Committed)

    assert shop.log == log
    assert shop.rehearsal.warnings == []


@pytest.mark.parametrize("begin", ["call", "pivot"])
@pytest.mark.parametrize("is_down", [True, False], ids=["down", "slow"])
@on_virtual_time
async def test_reminder_in_a_savepoint_can_be_cancelled_without_a_warning(shop, begin, is_down):
    reminder = shop.down_until(600, "remind") if is_down else shop.do("remind", 25)

    async def remind(saga):
        async with saga.savepoint():
            await saga.call(reminder, compensation=False)

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await getattr(saga, begin)("pay", shop.do("pay"))
        await first_of(remind(saga), saga.sleep("answer", 10 * SECOND))

    assert isinstance(await shop.run(flow), Committed)
    assert ("remind" in shop.log) is not is_down
    assert shop.rehearsal.warnings == []


@pytest.mark.parametrize(("method", "code"), [("call", "cancelled-effect"), ("retriable", None)])
@on_virtual_time
async def test_item_whose_closing_signal_is_queued_is_billed_or_stops_the_commit(shop, method, code):
    async def bill_each_item(saga):
        while True:
            await saga.wait_for("go", Event)
            await getattr(saga, method)("bill", shop.do("bill"))

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("open", shop.do("open", 2))
        await first_of(bill_each_item(saga), saga.wait_for("stop", Event))

    async with shop.started(flow) as handle:
        await at(1)
        await handle.signal("go", Event("item"))
        await handle.signal("stop", Event("close"))
        await at(30)
        letters = (await handle.get()).dead_letters

    assert [fault_code(letter) for letter in letters] == ([code] if code else [])
    assert ("bill" in shop.log) is (code is None)


@pytest.mark.parametrize("method", ["call", "try_call", "retriable"])
@on_virtual_time
async def test_timer_that_expires_a_paid_order_is_a_fault(shop, method):
    assert await shop.fault(sale_with_a_deadline(shop, method)) == (
        "cancelled-effect" if method == "call" else "interrupting-wait"
    )
    assert "expire" not in shop.log


@pytest.mark.parametrize(
    ("cure", "log"), [("cancel", ["pay", "invoice", "ship"]), ("past_pivot", ["pay", "expire", "invoice"])]
)
@on_virtual_time
async def test_timer_that_is_cancelled_or_meant_to_race_gets_no_warning(shop, cure, log):
    assert isinstance(await shop.run(sale_with_a_deadline(shop, "retriable", cure)), Committed)

    assert shop.log == log
    assert shop.rehearsal.warnings == []


@pytest.mark.parametrize(
    ("timer", "delay", "reaction"),
    [
        ("sleep", "sleep", "cancel"),
        ("sleep", "sleep", "return"),
        ("wait_for", "wait_for", "cancel"),
        ("receive", "retriable", "cancel"),
        ("receive", "savepoint", "cancel"),
    ],
)
@on_virtual_time
async def test_timeout_that_stops_the_task_of_the_pivot_is_a_fault(shop, timer, delay, reaction):
    assert await shop.fault(slow_sale(shop, timer, delay, reaction)) == "interrupting-wait"


@pytest.mark.parametrize(
    ("timer", "reaction", "signal_s"),
    [("sleep", "await", 30), ("sleep", "listen", 30), ("past_pivot", "cancel", 30), ("receive", "cancel", 10)],
)
@on_virtual_time
async def test_sale_that_finishes_or_is_stopped_on_purpose_gets_no_warning(shop, timer, reaction, signal_s):
    async with shop.started(slow_sale(shop, timer, "sleep", reaction)) as handle:
        await at(signal_s)
        await handle.signal("stop", Event("stop"))
        assert isinstance(await shop.end(handle), Committed)

    assert shop.rehearsal.warnings == []


@on_virtual_time
async def test_timer_that_ends_while_the_first_retriable_step_awaits_its_turn_gets_no_warning(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        pack = saga.call("pack", shop.do("pack", 20))
        await asyncio.gather(pack, saga.retriable("ship", shop.do("ship")), saga.sleep("pause", 10 * SECOND))
        await saga.sleep("replay", MINUTE)

    assert isinstance(await shop.run(flow), Committed)
    assert shop.rehearsal.warnings == []
