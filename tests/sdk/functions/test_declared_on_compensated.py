"""The `on_compensated` steps that a saga function declares beside its code."""

import asyncio

import pytest

from amends import Committed, Rejected, RunningSaga, Saga, Service
from amends._functions.runs.replaying_run import Run
from amends_coordinator.definitions.errors import InvalidDefinitionError
from amends_coordinator.definitions.validation.registration import resolve
from tests.sdk.functions.shop import MINUTE, Event, Item
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time


@pytest.fixture
def order(shop):
    @shop.saga(lock_timeout=MINUTE)
    async def order(saga: RunningSaga, item: Item) -> None:
        await saga.call("seat", shop.do("seat"))
        await saga.on_compensated("added", shop.do("added"))
        if await saga.wait_for("go", Event, timeout=5 * MINUTE, on_timeout="continue") is None:
            raise Rejected("no answer", reason="SILENT")

    order.lock("item", order.input.name)
    order.on_compensated("tell", shop.step(order.input))
    order.on_compensated("why", shop.step(Item(order.failure.reason)))
    return order


@on_virtual_time
async def test_they_precede_the_steps_of_a_run_and_stay_out_of_its_history(shop, order, monkeypatch):
    histories = []
    begin = Run.__init__

    def record(run, saga_id, history, *arguments):
        histories.append(getattr(history, "steps", history))
        begin(run, saga_id, history, *arguments)

    monkeypatch.setattr(Run, "__init__", record)
    await shop.run(order)

    assert shop.log == ["seat", "undo seat", "tea", "SILENT", "added"]
    assert [step.name for step in histories[-1]] == ["seat", "added", "go-1"]
    assert histories[-1][-1].earlier_step_count == 3


@on_virtual_time
async def test_they_run_after_a_lock_timeout_but_not_after_a_commit(shop, order):
    async with shop.started(order) as holder:
        await shop.rehearsal.client.start(order, Item())
        await asyncio.sleep(90)
        await holder.signal("go", Event("yes"))
        assert isinstance(await shop.end(holder), Committed)

    assert shop.log == ["seat", "tea", "LOCK_TIMED_OUT"]


@on_virtual_time
async def test_they_run_after_a_timeout_without_a_worker(shop):
    async def unserved(saga: RunningSaga, item: Item) -> None: ...

    function = Service("functions.Unserved").saga(timeout=MINUTE)(unserved)
    first = function.on_compensated("tell", shop.step(function.input))
    function.on_compensated("again", shop.step(first.response))
    async with shop.started(function):
        await asyncio.sleep(90)

    assert shop.log == ["tea", "tea"]


@pytest.mark.parametrize("form", ["call", "on_compensated", "sleep"])
@on_virtual_time
async def test_run_cannot_use_a_declared_name(shop, form):
    @shop.saga()
    async def clash(saga: RunningSaga, item: Item) -> None:
        await getattr(saga, form)("tell", MINUTE if form == "sleep" else shop.do("tell"))

    clash.on_compensated("tell", shop.do("tell"))

    assert "declares an on_compensated step tell" in (await shop.dead_letter(clash)).last_error
    assert not shop.log


@on_virtual_time
async def test_registration_refuses_what_a_function_cannot_declare(shop, order):
    child = Saga("child", input=Item)
    child.pivot("do", shop.step(child.input))
    order.on_compensated("maybe", shop.do("a"), when=order.input.is_refused, best_effort=True)
    order.on_compensated("child", child(order.input))
    order.on_compensated("signal", shop.step(Item(order.signal("go", Event).response.id)))

    with pytest.raises(InvalidDefinitionError) as refusal:
        resolve(order.definition())
    for path in ("[2].when", "[2].best_effort", "[3].action", "[4].action.request"):
        assert f"on_compensated{path}" in str(refusal.value)
