"""Parallel steps, races, and tasks that await something other than a step."""

import asyncio

import pytest

from amends import Committed, RunningSaga
from tests.sdk.functions.shop import MINUTE, Event, Item, first_of, now_s
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("pause_s", [0, 10])
@on_virtual_time
async def test_racing_waits_lose_no_signal(shop, pause_s):
    signals = [("go", "1"), ("stop", "2"), ("stop", "3"), ("go", "4")]

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        for number in range(len(signals)):
            event = await first_of(saga.wait_for("go", Event), saga.wait_for("stop", Event))
            await saga.call(f"note_{number}", shop.do(event.id))

    async with shop.started(flow) as handle:
        for name, event_id in signals:
            await handle.signal(name, Event(event_id))
            await asyncio.sleep(pause_s)
        assert isinstance(await shop.end(handle), Committed)
    assert shop.log == ["1", "2", "3", "4"]
    assert now_s() < len(signals) * pause_s + 1


@on_virtual_time
async def test_replay_sees_outcomes_in_their_first_order(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> Item:
        steps = [saga.call(name, shop.do(name, takes_s)) for name, takes_s in {"a": 30, "b": 1, "c": 2}.items()]
        names = [(await step).name for step in asyncio.as_completed(steps)]
        await saga.sleep("nap", MINUTE)
        return Item("".join(names))

    assert (await shop.run(flow)).output == Item("bca")


@pytest.mark.parametrize("style", ["gather", "group"])
@on_virtual_time
async def test_wait_does_not_begin_before_a_busy_branch_has_asked_for_its_step(shop, style):
    """The signal answers that step, so an early suspension would end in a false timeout."""

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        async def ask():
            await asyncio.sleep(3)
            await saga.call("ask", shop.do(await asyncio.to_thread(str.lower, "ASK")))

        answer = saga.wait_for("go", Event, timeout=MINUTE)
        if style == "gather":
            await asyncio.gather(answer, ask())
        else:
            async with asyncio.TaskGroup() as group:
                group.create_task(answer)
                group.create_task(ask())

    async with shop.started(flow) as handle:
        await asyncio.sleep(30)
        assert shop.log == ["ask"]
        await handle.signal("go", Event("yes"))
        assert isinstance(await shop.end(handle), Committed)


@on_virtual_time
async def test_replay_lets_a_late_branch_ask_before_it_loses_a_race(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        async def late():
            await asyncio.sleep(2)
            await saga.wait_for("go", Event)

        await first_of(saga.sleep("nap", MINUTE), late())

    assert isinstance(await shop.run(flow), Committed)


@on_virtual_time
async def test_semaphore_delays_neither_steps_nor_their_replay(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        slots = asyncio.Semaphore(2)

        async def limited(step):
            async with slots:
                await step

        await asyncio.gather(*(limited(saga.call(name, shop.do(name, 1))) for name in "abcdef"))
        await saga.sleep("replay", MINUTE / 12)

    assert isinstance(await shop.run(flow), Committed)
    assert now_s() < 13  # A delay would add 10 s to these 8 s.


@on_virtual_time
async def test_long_replay_keeps_its_run_alive(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        for name in "abc":
            await asyncio.sleep(8)
            await saga.call(name, shop.do(name))
        await saga.sleep("nap", MINUTE)

    assert isinstance(await shop.run(flow), Committed)


@pytest.mark.parametrize(("kind", "order"), [("pivot", "abc"), ("retriable", "acb")])
@on_virtual_time
async def test_point_of_no_return_waits_for_running_steps(shop, kind, order):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        crossing = getattr(saga, kind)("b", shop.do("b", 1))
        await asyncio.gather(saga.call("a", shop.do("a", 20)), crossing, saga.call("c", shop.do("c")))

    assert isinstance(await shop.run(flow), Committed)
    assert shop.log == list(order)


@on_virtual_time
async def test_rejection_in_a_task_group_undoes_the_others_and_sends_no_pivot(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(saga.call("a", shop.do("a")))
            group.create_task(saga.call("b", shop.do("b", 1, is_refused=True)))
            group.create_task(saga.pivot("pay", shop.do("pay")))

    failure = (await shop.run(flow)).failure
    assert failure.step == "b"
    assert failure.metadata == {"item": "b"}
    assert shop.log == ["a", "undo a"]


@pytest.mark.parametrize("step", ["effect", "rejected", "read_only"])
@on_virtual_time
async def test_cancelled_step_stops_the_pivot_only_if_it_had_an_effect(shop, step):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        call = saga.call("a", shop.do("a", 2, is_refused=step == "rejected"), read_only=step == "read_only")
        await first_of(call, saga.sleep("patience", MINUTE / 60))
        await saga.pivot("pay", shop.do("pay"))

    if step == "effect":
        assert (await shop.dead_letter(flow)).error_reason == "STEP_CANCELLED"
        assert shop.log == ["a"]
    else:
        assert isinstance(await shop.run(flow), Committed)


@on_virtual_time
async def test_return_waits_for_steps_and_cancels_other_tasks(shop):
    tasks = []

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        tasks.append(asyncio.create_task(saga.call("a", shop.do("a", 1))))
        tasks.append(asyncio.create_task(saga.wait_for("go", Event)))
        tasks.append(asyncio.create_task(asyncio.Event().wait()))

    assert isinstance(await shop.run(flow), Committed)
    assert [task.cancelled() for task in tasks] == [False, True, True]
