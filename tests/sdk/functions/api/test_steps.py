"""Steps, waits and children of saga functions."""

import asyncio
import logging
import threading

import pydantic
import pytest

from amends import Committed, Rejected, Retry, RunningSaga, Saga, StepRejected, SyncRunningSaga
from amends._client.rpc.transport import Transport
from amends._functions.worker import Worker
from tests.sdk.functions.shop import MINUTE, Event, Item, now_s
from tests.support.virtual_time import on_virtual_time
from typed.v1.typed_pb2 import ChargeRequest

pytestmark = pytest.mark.virtual_time


class Total(pydantic.BaseModel):
    reference: str


@on_virtual_time
async def test_rejected_pivot_is_tried_again_after_a_signal(shop, caplog):
    @shop.saga()
    async def renew(saga: RunningSaga, item: Item) -> Item:
        await saga.call("seat", shop.do("seat"))
        try:
            await saga.pivot("pay_0", shop.do("pay", is_refused=True))
        except StepRejected as error:
            saga.logger.warning(error.reason)
            card = await saga.wait_for("go", Event)
            await saga.pivot("pay_1", shop.do(card.id))
        await saga.sleep("later", until=shop.rehearsal.now + MINUTE)
        return await saga.call("mail", shop.do("mail"), compensation=shop.do("never"))

    async with shop.started(renew) as handle:
        await asyncio.sleep(30)
        assert not [task for task in asyncio.all_tasks() if "of saga s" in task.get_name()]
        assert asyncio.get_running_loop().get_task_factory() is None
        await handle.signal(renew.signal("go", Event), Event("visa"))
        assert await handle.step_response("pay_1", Item) == Item("visa")
        assert (await shop.end(handle)).output == Item("mail")

    assert shop.log == ["seat", "visa", "mail"]
    assert now_s() >= 90
    assert caplog.record_tuples == [("amends.function", logging.WARNING, "DECLINED")]


@on_virtual_time
async def test_replay_sends_no_recorded_step(shop, monkeypatch):
    sent = []
    call_once = Transport.call_once

    def recording(self, rpc, request, **options):
        if hasattr(request, "driver"):
            sent.append(type(request).__name__.removesuffix("Request"))
        return call_once(self, rpc, request, **options)

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.on_compensated("sorry", shop.do(saga.failure.reason))
        await saga.call("a", shop.do("a"))
        await saga.sleep("nap", MINUTE)

    monkeypatch.setattr(Transport, "call_once", recording)
    assert (await shop.run(flow)).output is None
    assert sent == ["ExecuteStep", "ExecuteStep", "EndRun", "GetSagaHistory", "EndRun"]


@pytest.mark.parametrize("reason", ["UNPAID", "DECLINED", "SIGNAL_TIMED_OUT"])
@on_virtual_time
async def test_rejection_rolls_back_and_runs_on_compensated(shop, reason):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.call("a", shop.do("a"))
        await saga.on_compensated("sorry", shop.do(saga.failure.reason))
        if reason == "DECLINED":
            await saga.call("b", shop.do("b", is_refused=True))
        if reason == "SIGNAL_TIMED_OUT":
            await saga.wait_for("go", Event, timeout=MINUTE)
        raise Rejected("unpaid", reason="UNPAID")

    assert (await shop.run(flow)).reason == reason
    assert shop.log == ["a", "undo a", reason]


@on_virtual_time
async def test_steps_and_returns_in_handlers_count_only_on_the_real_exit(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> Item:
        try:
            await saga.sleep("first", MINUTE)
        except asyncio.CancelledError:
            return Item("swallowed")
        try:
            await saga.sleep("second", MINUTE)
            return await saga.call("a", shop.do("a"))
        finally:
            await saga.call("clean", shop.do("clean"))

    assert (await shop.run(flow)).output == Item("a")
    assert shop.log == ["a", "clean"]


@on_virtual_time
async def test_crash_and_slow_steps_repeat_no_effect(shop):
    @shop.saga(retry=Retry())
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.call("a", shop.do("a"))
        await saga.call("b", shop.do("b", 2))
        await saga.pivot("c", shop.do("c", 20))
        await saga.call("d", shop.do("d", 20), read_only=True)

    async with shop.started(flow) as handle:
        await asyncio.sleep(1)
        await shop.rehearsal.restart("shop")
        assert isinstance(await shop.end(handle), Committed)
    assert shop.log == ["a", "b", "c", "d"]


@on_virtual_time
async def test_blocking_function_holds_no_thread_while_it_waits(shop):
    threads = []

    @shop.saga()
    def flow(saga: SyncRunningSaga, item: Item) -> Item:
        threads.append(threading.current_thread())
        saga.on_compensated("sorry", shop.do("sorry"))
        saga.call("a", shop.do("a"))
        with pytest.raises(StepRejected):
            saga.pivot("pay", shop.do("pay", is_refused=True))
        saga.sleep("nap", MINUTE)
        assert saga.wait_for("go", Event, timeout=MINUTE, on_timeout="continue") is None
        return saga.retriable("b", shop.do(saga.saga_id))

    async with shop.started(flow) as handle:
        await asyncio.sleep(30)
        threads[0].join(5)
        assert not threads[0].is_alive()
        assert (await shop.end(handle)).output == Item("s")
    assert shop.log == ["a", "s"]


@on_virtual_time
async def test_function_calls_itself_within_a_limit_of_one_run(shop):
    @shop.saga(concurrency=1)
    async def spell(saga: RunningSaga, item: Item) -> Item:
        if len(item.name) > 1:
            await saga.pivot("rest", spell(Item(item.name[1:])))
        return await saga.call("own", shop.do(item.name))

    async with shop.started(spell) as handle:
        assert isinstance(await shop.end(handle), Committed)
        assert isinstance(await (await handle.child("rest")).wait(), Committed)
    assert shop.log == ["a", "ea", "tea"]


@on_virtual_time
async def test_sagas_serve_as_children_compensations_and_detached_steps(shop):
    declared = Saga("declared", input=Item)
    declared.step("do", shop.step(declared.input))

    @shop.saga()
    async def note(saga: RunningSaga, item: Item) -> None:
        await saga.retriable("start", declared.detached(item))

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.on_compensated("sorry", note.detached(Item("sorry", 1)))
        await saga.call("child", declared(item), compensation=note(Item("refund")))
        await saga.sleep("nap", MINUTE)
        raise Rejected("no", reason="CHANGED_MIND")

    parent = Saga("parent", input=Item)
    parent.pivot("flow", flow(parent.input))
    async with shop.started(parent) as handle:
        assert (await shop.end(handle)).reason == "CHANGED_MIND"
        await asyncio.sleep(10)
    assert shop.log == ["tea", "refund", "sorry"]


@on_virtual_time
async def test_lock_is_held_during_a_wait(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.call("a", shop.do(saga.saga_id))
        await saga.sleep("nap", MINUTE)
        await saga.call("b", shop.do(saga.saga_id))

    flow.lock("item", flow.input.name)
    async with shop.started(flow):
        await shop.rehearsal.run(flow, Item(), saga_id="t")
    assert shop.log == ["s", "s", "t", "t"]


@on_virtual_time
async def test_start_by_name_runs_the_last_function_of_that_name(shop):
    @shop.saga()
    async def total(saga: RunningSaga, request: ChargeRequest) -> Total:
        return Total(reference="old")

    @shop.saga(name="total")
    async def total_v2(saga: RunningSaga, request: ChargeRequest) -> Total:
        return Total(reference=request.reference)

    async with shop.started("total", ChargeRequest(reference="new")):
        assert await shop.rehearsal.client.handle(total_v2, "s").result() == Total(reference="new")
        assert (await shop.rehearsal.run(total, ChargeRequest())).output == Total(reference="old")


@on_virtual_time
async def test_duplicate_launch_starts_one_run_and_a_hook_ends_it(shop, monkeypatch):
    launch = Worker.launch

    async def twice(worker, *arguments):
        worker.after_step = lambda request, _response: request.step == "a"
        await launch(worker, *arguments)
        await launch(worker, *arguments)

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        shop.log.append("run")
        await saga.call("a", shop.do("a"))
        await saga.call("b", shop.do("b"))

    monkeypatch.setattr(Worker, "launch", twice)
    assert isinstance(await shop.run(flow), Committed)
    assert shop.log == ["run", "a", "run", "b"]
