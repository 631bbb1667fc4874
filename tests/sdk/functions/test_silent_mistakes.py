"""A function that drops a call or a rejection is stopped or warned, and a correct one gets no warning."""

import asyncio
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import pytest

from amends import Committed, Rejected, RunningSaga, SyncRunningSaga, embedded
from amends.testing import FaultMatrix
from tests.sdk.functions.shop import MINUTE, Item
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

CURE = "only describes a call: to run it, pass it to saga.call("


async def reject():
    raise Rejected("secret", reason="FRAUD")


async def reject_in_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(reject())


@pytest.mark.parametrize("branch", [reject, reject_in_group])
@pytest.mark.parametrize("method", ["pivot", "retriable", "call"])
@pytest.mark.parametrize("is_first_step", [True, False])
@on_virtual_time
async def test_rejection_in_a_task_group_stops_the_step_of_its_body(shop, branch, method, is_first_step):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        if not is_first_step:
            await saga.call("seat", shop.do("seat"))
        async with asyncio.TaskGroup() as group:
            group.create_task(branch())
            await getattr(saga, method)("pay", shop.do("pay"))

    assert (await shop.run(flow)).reason == "FRAUD"
    assert "pay" not in shop.log
    assert not shop.rehearsal.warnings


@pytest.mark.parametrize("branch", [reject, reject_in_group])
@pytest.mark.parametrize("tested", [Exception, BaseException])
@on_virtual_time
async def test_missed_rejection_warns_once_the_pivot_has_run(shop, branch, tested):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        (result,) = await asyncio.gather(branch(), return_exceptions=True)
        if isinstance(result, tested):
            raise result
        await saga.pivot("pay", shop.do("pay"))
        await saga.sleep("nap", MINUTE)

    async with shop.started(flow):
        await asyncio.sleep(30)

    if tested is BaseException:
        assert shop.log == shop.rehearsal.warnings == []
    else:
        (warning,) = shop.rehearsal.warnings
        assert "FRAUD" in warning
        assert "isinstance(result, BaseException)" in warning
        assert "secret" not in warning


@pytest.mark.parametrize("form", ["step", "bind", "with_request", "child", "detached"])
@pytest.mark.parametrize("ending", ["return", "wait", "reject"])
@on_virtual_time
async def test_dropped_call_warns_in_the_first_run(shop, form, ending):
    @shop.saga()
    async def child(saga: RunningSaga, item: Item) -> None: ...

    describe = {
        "step": shop.step,
        "bind": lambda item: shop.step.bind(Item)(name=item.name),
        "with_request": shop.step.method.with_request,
        "child": child,
        "detached": child.detached,
    }[form]

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        describe(item)
        await saga.call("seat", shop.do("seat"), compensation=None)
        if ending == "wait":
            await saga.sleep("nap", MINUTE)
        elif ending == "reject":
            await reject()

    async with shop.started(flow):
        await asyncio.sleep(30)

    (warning,) = shop.rehearsal.warnings
    assert f"{describe(Item()).method.full_name} {CURE}" in warning


async def test_worker_logs_a_blocking_functions_dropped_call_once(shop, tmp_path, caplog):
    @shop.saga()
    def forgetful(saga: SyncRunningSaga, item: Item) -> None:
        shop.do("pay")

    @shop.saga()
    def correct(saga: SyncRunningSaga, item: Item) -> None:
        saga.call("seat", shop.do("seat"), compensation=shop.do("free"))

    async with embedded(f"sqlite:///{tmp_path}/sagas.db", services=[shop.service]) as client:
        for function in (correct, forgetful, forgetful):
            handle = await client.start(function, Item())
            assert isinstance(await handle.wait(), Committed)

    (warning,) = (message for message in caplog.messages if CURE in message)
    assert "forgetful" in warning


@pytest.mark.provokes("dropped-call", "ignored-rejection")
def test_matrix_lists_both_warnings(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await asyncio.gather(reject(), saga.call("seat", shop.do("seat")), return_exceptions=True)
        shop.do("pay")

    @asynccontextmanager
    async def world():
        yield SimpleNamespace(participants=lambda: {"shop": [shop.service]}, check=lambda _: None)

    matrix = FaultMatrix(flow, input=Item(), world=world)
    dropped, ignored = matrix.run(matrix.cases()[0]).warnings
    assert CURE in dropped
    assert "FRAUD" in ignored


@pytest.mark.parametrize("item", [Item(), Item("fraud"), Item(is_refused=True)])
@on_virtual_time
async def test_correct_function_gets_no_warning(shop, item):
    @shop.saga()
    async def child(saga: RunningSaga, item: Item) -> None:
        with suppress(Rejected):
            await reject()

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        payment = shop.do("pay")
        await saga.on_compensated("sorry", shop.do(saga.failure.reason))
        for number, call in enumerate([shop.step(item), shop.do("cup")]):
            await saga.call(f"item_{number}", call=call, by_key=True, compensation=lambda held: shop.do(held.name))
        await saga.call("child", child(item), compensation=shop.do("free"))
        await saga.sleep("nap", MINUTE)
        if item.name == "fraud":
            await reject()
        await saga.pivot("pay", payment)

    assert isinstance(await shop.run(flow, item), Committed) == (item == Item())
    assert not shop.rehearsal.warnings


@pytest.mark.parametrize("forgets_payment", [False, True])
@on_virtual_time
async def test_call_that_a_compensation_lambda_returns_is_used(shop, forgets_payment):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        release = shop.do("free")
        await saga.call("seat", shop.do("seat"), compensation=lambda _: release)
        await saga.sleep("nap", MINUTE)  # The next run replays the step, and never calls the lambda.
        if forgets_payment:
            _receipt = shop.do("pay")

    assert isinstance(await shop.run(flow), Committed)
    assert bool(shop.rehearsal.warnings) == forgets_payment


MISUSES = {
    "await": lambda call: call,
    "gather": asyncio.gather,
    "create_task": asyncio.create_task,
    "attribute": lambda call: call.name,
    "return": lambda call: asyncio.sleep(0, call),
}


@pytest.mark.parametrize("misuse", MISUSES)
@on_virtual_time
async def test_call_that_is_mistaken_for_its_result_names_the_cure(shop, misuse, caplog):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> Item:
        return await MISUSES[misuse](shop.do("pay"))

    assert CURE in str(await shop.dead_letter(flow))
    assert CURE in caplog.text
