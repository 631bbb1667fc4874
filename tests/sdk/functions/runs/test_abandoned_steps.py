"""A step that its function leaves behind moves no money in silence, and a function that cleans up does not park."""

import asyncio
from contextlib import suppress

import pytest

from amends import Committed, Retry, RunningSaga, StepFailed, StepGivenUp, SyncRunningSaga
from amends.testing import OperatorRequiredError
from amends.v1.operator_service_pb2 import Hold, PlaceHoldRequest, ReleaseHoldRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.sdk.functions.shop import MINUTE, SECOND, Item, at, first_of, now_s
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]

either_side = pytest.mark.parametrize("begin", ["call", "pivot"])


async def commit(shop, function):
    """Return the warnings of a saga that must commit."""
    assert isinstance(await shop.run(function), Committed)
    return shop.rehearsal.warnings


def race(shop, first, *, begin="pivot", method="call", patience=20 * SECOND, **options):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await getattr(saga, begin)("begin", shop.do("begin"))
        await first_of(getattr(saga, method)("first", first, **options), saga.sleep("patience", patience))
        await saga.call("second", shop.do("second"))
        await saga.sleep("replay", 20 * MINUTE)

    return flow


# Cancelled steps


@pytest.mark.parametrize(("begin", "method"), [("call", "call"), ("call", "try_call"), ("pivot", "try_call")])
@pytest.mark.parametrize(
    ("patience_s", "attempt_s"), [(0, 0), (2, 0), (20, 0), (20, 60)], ids=["unsent", "live", "replayed", "in-flight"]
)
@on_virtual_time
async def test_cancelled_call_to_a_provider_that_is_down_is_withdrawn(shop, begin, method, patience_s, attempt_s):
    first = shop.down_until(600, "first", attempt_s)
    assert await commit(shop, race(shop, first, begin=begin, method=method, patience=patience_s * SECOND)) == []
    assert shop.log == ["begin", "second"]


@on_virtual_time
async def test_cancelled_call_is_not_sent_after_its_hold(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("begin", shop.do("begin", 2))
        await first_of(saga.try_call("first", shop.do("first")), saga.sleep("patience", SECOND))
        await saga.call("second", shop.do("second"))

    hold = {"scope": Hold.SCOPE_EVERYTHING, "reason": "test"}
    async with shop.started(flow) as handle:
        operator = OperatorServiceStub(shop.rehearsal.channel)
        await at(1)
        await operator.PlaceHold(PlaceHoldRequest(**hold))
        await at(60)
        await operator.ReleaseHold(ReleaseHoldRequest(**hold))

        assert isinstance(await shop.end(handle), Committed)

    assert shop.log == ["begin", "second"]


@on_virtual_time
async def test_cancelled_retriable_step_outlasts_an_outage(shop):
    assert await commit(shop, race(shop, shop.down_until(600, "first"), method="retriable")) == []
    assert shop.log == ["begin", "second", "first"]


@pytest.mark.parametrize("form", ["slow", "down", "crashed", "child"])
@on_virtual_time
async def test_cancelled_call_past_the_pivot_stops_its_fallback(shop, form):
    @shop.service.step
    async def crash(item: Item) -> None:
        if now_s() < 60:
            raise ConnectionError

    @shop.saga(timeout=10 * MINUTE)
    async def child(saga: RunningSaga, item: Item) -> None:
        await saga.sleep("work", MINUTE)

    calls = {"down": shop.down_until(600, "first"), "crashed": crash(Item()), "child": child(Item())}
    assert await shop.fault(race(shop, calls.get(form, shop.do("first", 60)))) == "cancelled-effect"
    assert "second" not in shop.log


@pytest.mark.parametrize("patience_s", [2, 20], ids=["live", "replayed"])
@on_virtual_time
async def test_cancelled_payment_without_a_compensation_holds_the_second_one_back(shop, patience_s):
    flow = race(shop, shop.do("first", 60), method="try_call", patience=patience_s * SECOND, compensation=False)
    with pytest.raises(OperatorRequiredError, match="STEP_CANCELLED"):
        await shop.run(flow)
    assert shop.log == ["begin", "first"]


@pytest.mark.parametrize("patience_s", [0, 2, 20], ids=["unsent", "live", "replayed"])
@on_virtual_time
async def test_cancelled_payment_without_a_compensation_is_withdrawn_in_an_outage(shop, patience_s):
    first = shop.down_until(600, "first")
    flow = race(shop, first, method="try_call", patience=patience_s * SECOND, compensation=False)
    assert await commit(shop, flow) == []
    assert shop.log == ["begin", "second"]


@pytest.mark.parametrize(("begin", "method"), [("call", "call"), ("call", "try_call"), ("pivot", "call")])
@on_virtual_time
async def test_cancelled_reminder_delays_nothing_and_gets_no_warning(shop, begin, method):
    assert await commit(shop, race(shop, shop.do("remind", 25), begin=begin, method=method, compensation=False)) == []
    assert shop.log == ["begin", "second", "remind"]


@on_virtual_time
async def test_replay_waits_for_a_cancellation_that_follows_a_thread(shop):
    payment = shop.down_until(600, "first")

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        async with asyncio.TaskGroup() as group:
            paying = group.create_task(saga.call("first", payment))
            await asyncio.sleep(0.5)  # as for a thread
            paying.cancel()
        await saga.pivot("second", shop.do("second"))
        await saga.sleep("replay", MINUTE)

    await commit(shop, flow)
    assert shop.log == ["second"]


# Cleaning up


@pytest.mark.parametrize(("begin", "other"), [("call", "call"), ("call", "pivot"), ("pivot", "try_call")])
@pytest.mark.parametrize("names", ["aaa", "abc"])
@pytest.mark.parametrize("apologises", [False, True])
@on_virtual_time
async def test_task_group_is_compensated_while_another_branch_calls(shop, begin, other, names, apologises):
    async def book(saga):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(saga.try_call(names[0], shop.do("room", 2)))
                group.create_task(saga.try_call(names[1], shop.do("seat", 1, is_refused=True)))
                group.create_task(saga.try_call(names[2], shop.do("car", 8)))
        except* StepFailed:
            if apologises:
                await saga.call("sorry", shop.do("sorry", 9), compensation=False)
            for name in reversed(names):
                await saga.compensate(name, every=True)

    async def ship(saga):
        await saga.sleep("pause", 3 * SECOND)
        await getattr(saga, other)("ship", shop.do("ship"))

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await getattr(saga, begin)("begin", shop.do("begin"))
        await asyncio.gather(book(saga), ship(saga))
        await saga.sleep("replay", MINUTE)

    assert await commit(shop, flow) == []
    assert sorted(shop.log) == ["begin", "car", "room", "ship", *["sorry"] * apologises, "undo car", "undo room"]


# Tasks that nobody reads


@pytest.mark.parametrize("last", ["pivot", "retriable", "call"])
@pytest.mark.parametrize(
    "reader",
    ["none", "wait", "await", "exception", "gather"],
)
@on_virtual_time
async def test_failure_that_nobody_reads_stops_the_saga(shop, last, reader):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        task = asyncio.create_task(saga.call("seat", shop.do("seat", is_refused=True)))
        await saga.call("pack", shop.do("pack", 1))
        match reader:
            case "wait":
                await asyncio.wait([task])
            case "await":
                with suppress(StepFailed):
                    await task
            case "exception":
                task.exception()
            case "gather":
                await asyncio.gather(task, return_exceptions=True)
        await getattr(saga, last)("pay", shop.do("pay"))

    is_unread = reader in ("none", "wait")
    assert await shop.fault(flow) == ("unread-failure" if is_unread else None)
    assert ("pay" in shop.log) == (last == "call" or not is_unread)


@pytest.mark.parametrize("is_read", [False, True])
@on_virtual_time
async def test_failure_of_a_try_call_may_be_read_after_the_pivot(shop, is_read):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        gift = asyncio.create_task(saga.try_call("gift", shop.do("gift", is_refused=True)))
        await saga.call("pack", shop.do("pack", 1))
        await saga.pivot("pay", shop.do("pay"))
        if is_read:
            with suppress(StepFailed):
                await gift

    assert await shop.fault(flow) == (None if is_read else "unread-failure")


@either_side
@on_virtual_time
async def test_reminder_task_that_has_ended_gets_no_warning(shop, begin):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await getattr(saga, begin)("begin", shop.do("begin"))
        reminder = asyncio.create_task(saga.try_call("remind", shop.do("remind"), compensation=False))
        await saga.sleep("approval", MINUTE)
        reminder.cancel()

    assert await commit(shop, flow) == []


async def forget(step, rival):
    _task = asyncio.create_task(step)  # noqa: RUF006 - nothing is meant to await it
    await rival


async def forget_parent(step, rival):
    await forget(first_of(step), rival)


async def leave_loser(step, rival):
    done, _ = await asyncio.wait(map(asyncio.create_task, (step, rival)), return_when=asyncio.FIRST_COMPLETED)
    done.pop().result()


async def shield(step, rival):
    async def shielded():
        await asyncio.shield(step)

    await first_of(shielded(), rival)


async def in_group(*steps):
    async with asyncio.TaskGroup() as group:
        for step in steps:
            group.create_task(step)


async def wait_for_all(*steps):
    done, _ = await asyncio.wait([asyncio.create_task(step) for step in steps])
    for task in done:
        task.exception()


async def wait_afterwards(step, rival):
    task = asyncio.create_task(step)
    await rival
    await asyncio.wait([task])


async def inspect_group(step, rival):
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            task = group.create_task(step)
            group.create_task(rival)
    assert task.exception() is None


async def collect(*steps):
    await asyncio.gather(*steps, return_exceptions=True)


@pytest.mark.version_matrix
@pytest.mark.parametrize(
    ("combine", "takes_s", "is_refused", "is_fault"),
    [
        (forget, 0, False, False),
        (forget, 60, False, False),
        (forget_parent, 0, False, False),
        (leave_loser, 60, False, True),
        (shield, 60, False, True),
        (asyncio.gather, 0, True, True),
        (asyncio.gather, 60, True, True),
        (in_group, 0, True, True),
        (asyncio.gather, 60, False, False),
        (in_group, 60, False, False),
        (wait_for_all, 60, True, False),
        (wait_afterwards, 0, False, False),
        (wait_afterwards, 60, False, False),
        (inspect_group, 0, True, False),
        (collect, 60, True, False),
    ],
)
@on_virtual_time
async def test_discarded_effect_stops_the_commit(shop, combine, takes_s, is_refused, is_fault):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        rival = saga.call("rival", shop.do("rival", 1, is_refused=is_refused))
        with suppress(StepFailed, ExceptionGroup):
            await combine(saga.call("pay", shop.do("pay", takes_s)), rival)

    assert await shop.fault(flow) == ("unread-effect" if is_fault else None)


# Optional steps


@pytest.mark.parametrize("is_blocking", [False, True])
@on_virtual_time
async def test_optional_reminder_is_given_up_after_its_retries(shop, is_blocking):
    reminder = shop.down_until(600, "remind")
    options = {"compensation": False, "retry": Retry(total_timeout=10 * SECOND)}

    async def flow(saga: RunningSaga, item: Item) -> None:
        with suppress(StepGivenUp):
            await saga.try_call("remind", reminder, **options)
        await saga.pivot("pay", shop.do("pay", 6))

    def blocking_flow(saga: SyncRunningSaga, item: Item) -> None:
        with suppress(StepGivenUp):
            saga.try_call("remind", reminder, **options)
        saga.pivot("pay", shop.do("pay", 6))

    assert await commit(shop, shop.saga()(blocking_flow if is_blocking else flow)) == []
    assert shop.log == ["pay"]
    assert now_s() < 25


@pytest.mark.parametrize("method", ["call", "try_call"])
@on_virtual_time
async def test_cancelled_reminder_does_not_block_the_pivot(shop, method):
    reminder = shop.down_until(600, "remind")

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await first_of(getattr(saga, method)("remind", reminder, compensation=False), saga.sleep("approval", SECOND))
        await saga.pivot("pay", shop.do("pay"))

    assert await commit(shop, flow) == []
    assert shop.log == ["pay"]
    assert now_s() < 10
