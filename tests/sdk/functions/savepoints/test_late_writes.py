"""An undo waits for the steps that could write to what it removes (S5)."""

import asyncio
from contextlib import nullcontext, suppress
from types import SimpleNamespace

import pytest

from amends import Committed, RunningSaga, StepFailed, current_step
from tests.sdk.functions.shop import SECOND, Item
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.virtual_time, pytest.mark.invariant("S5")]

PIECE_COUNT = 20


@pytest.fixture
def host(shop):
    """Two steps with nothing to undo. The long one takes a minute, and the short one 8 s."""

    @shop.service.step(heartbeat=5 * SECOND, compensation=False)
    async def restore() -> None:
        for _ in range(PIECE_COUNT):
            await asyncio.sleep(3)
            shop.log.append("piece")
            current_step().report()

    @shop.service.step(compensation=False)
    async def configure() -> None:
        await asyncio.sleep(8)
        shop.log.append("settings")

    @shop.saga()
    async def fill(saga: RunningSaga) -> None:
        await saga.call(restore())

    return SimpleNamespace(restore=restore, configure=configure, fill=fill)


async def create_and_fail(shop, saga, *beside):
    with suppress(StepFailed):
        async with saga.savepoint():
            await saga.call("create", shop.do("create"))
            writes = [saga.call(call(), compensation=False) for call in beside]
            await asyncio.gather(*writes, saga.call("register", shop.do("register", 4, is_refused=True)))


@pytest.mark.parametrize(
    ("step", "last_write", "is_past_pivot"),
    [
        ("configure", "settings", False),
        ("configure", "settings", True),
        ("restore", "piece", False),
        ("restore", "piece", True),
        ("fill", "piece", True),
    ],
)
@on_virtual_time
async def test_undo_follows_the_writes_of_its_savepoint(shop, host, step, last_write, is_past_pivot):
    @shop.saga()
    async def provision(saga: RunningSaga, item: Item) -> None:
        if is_past_pivot:
            await saga.pivot("pay", shop.do("pay"))
        await create_and_fail(shop, saga, getattr(host, step))

    assert await shop.run(provision) == Committed("s", None)
    assert shop.log[-2:] == [last_write, "undo create"]
    assert (shop.log.count("piece") == PIECE_COUNT) == (step == "fill"), "only a long step can be stopped"


@pytest.mark.parametrize(("step", "last_write"), [("configure", "settings"), ("fill", "piece"), ("restore", "piece")])
@pytest.mark.parametrize("has_own_savepoint", [False, True])
@on_virtual_time
async def test_undo_follows_the_step_of_a_sibling_without_a_savepoint(shop, host, step, last_write, has_own_savepoint):
    @shop.saga()
    async def provision(saga: RunningSaga, item: Item) -> None:
        async def write():
            await saga.sleep("warm_up", SECOND)
            async with saga.savepoint() if has_own_savepoint else nullcontext():
                await saga.call(getattr(host, step)(), compensation=shop.do("empty") if step == "fill" else False)

        await asyncio.gather(create_and_fail(shop, saga), write())

    assert await shop.run(provision) == Committed("s", None)
    assert shop.log[-1] == (last_write if has_own_savepoint else "undo create")


@on_virtual_time
async def test_savepoint_around_both_tasks_does_not_make_them_independent(shop, host):
    @shop.saga()
    async def provision(saga: RunningSaga, item: Item) -> None:
        async def write():
            await saga.sleep("warm_up", SECOND)
            await saga.call(host.restore())

        async with saga.savepoint():
            await asyncio.gather(create_and_fail(shop, saga), write())

    assert await shop.run(provision) == Committed("s", None)
    assert shop.log[-2:] == ["piece", "undo create"]


@on_virtual_time
async def test_undo_does_not_wait_for_a_step_that_began_before_the_undone_one(shop, host):
    @shop.saga()
    async def provision(saga: RunningSaga, item: Item) -> None:
        await asyncio.gather(saga.call(host.restore()), create_and_fail(shop, saga))

    assert await shop.run(provision) == Committed("s", None)
    assert shop.log.index("undo create") < 3


@on_virtual_time
async def test_compensate_waits_for_a_long_step_that_goes_on(shop, host):
    @shop.saga()
    async def provision(saga: RunningSaga, item: Item) -> None:
        await saga.call("create", shop.do("create"))
        restoring = asyncio.create_task(saga.call(host.restore()))
        await saga.sleep("patience", 4 * SECOND)
        await saga.compensate("create")
        await restoring

    assert await shop.run(provision) == Committed("s", None)
    assert shop.log == ["create", *["piece"] * PIECE_COUNT, "undo create"]
