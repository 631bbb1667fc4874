"""A saga goes on only from an assumption that its program has declared."""

import asyncio

import pytest

from amends import Committed, Compensated, DefinitionError, Rejected, RunningSaga, StepFailed, current_step
from tests.sdk.functions.shop import SECOND, Item
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

HEARTBEAT = 5 * SECOND


@pytest.mark.parametrize("method", ["call", "pivot"])
@pytest.mark.parametrize("is_declined", [False, True])
@on_virtual_time
@pytest.mark.invariant("S3")
async def test_fallback_follows_only_a_child_whose_rollback_is_proven(shop, method, is_declined):
    @shop.service.step
    async def charge() -> None:
        raise Rejected("declined") if is_declined else ConnectionResetError

    @charge.compensate
    async def refund() -> None:
        """The bank does not list the charge yet."""

    @shop.saga()
    async def pay(saga: RunningSaga) -> None:
        await saga.call(charge())

    @shop.saga()
    async def order(saga: RunningSaga, item: Item) -> None:
        options = {"compensation": shop.do("refund")} if method == "call" else {}
        await saga.call("hold", shop.do("hold"))
        try:
            await getattr(saga, method)(pay(), **options)
        except StepFailed:
            await saga.pivot("fallback", shop.do("fallback"))

    end = await shop.run(order)

    assert type(end) is (Committed if is_declined else Compensated)
    assert end.unproven != is_declined
    assert shop.log == ["hold", "fallback" if is_declined else "undo hold"]


def migration(shop, *, whole):
    """Its step fails at every attempt, after a checkpoint. Its lookup always finds the work."""

    @shop.service.step(heartbeat=HEARTBEAT)
    async def load() -> int:
        current_step().report(checkpoint=5)
        raise ConnectionResetError

    @load.lookup(whole=whole)
    async def find() -> int | None:
        return 5

    @load.compensate
    async def drop() -> None:
        shop.log.append("undo load")

    @shop.saga()
    async def migrate(saga: RunningSaga, item: Item) -> int:
        return await saga.call(load())

    return migrate


@on_virtual_time
@pytest.mark.invariant("S3")
async def test_lookup_that_may_find_a_part_parks_its_long_step(shop):
    async with shop.started(migration(shop, whole=False)) as handle:
        await asyncio.sleep(1_800)
        (letter,) = (await handle.get()).dead_letters

    assert letter.step == "load"
    assert "declare whole=True" in letter.last_error
    assert shop.log == []


@on_virtual_time
async def test_lookup_of_finished_work_proves_its_long_step(shop):
    assert await shop.run(migration(shop, whole=True)) == Committed("s", 5)


def test_whole_must_be_a_bool(shop):
    with pytest.raises(DefinitionError, match="whole"):
        migration(shop, whole="yes")


@on_virtual_time
@pytest.mark.invariant("S13")
async def test_tried_calls_are_not_given_up_behind_healthy_work(shop):
    @shop.service.step(heartbeat=HEARTBEAT, compensation=False, concurrency=1)
    async def transcode(name: str) -> None:
        await current_step().report_while(asyncio.sleep(120))
        shop.log.append(name)

    @shop.saga()
    async def publish(saga: RunningSaga, item: Item) -> None:
        await asyncio.gather(*(saga.try_call(name, transcode(name)) for name in "abc"))

    assert await shop.run(publish) == Committed("s", None)
    assert sorted(shop.log) == ["a", "b", "c"]
