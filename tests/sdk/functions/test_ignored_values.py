"""A saga function that ignores a no, or drops a call as it fails, gets a warning and keeps its outcome."""

import pytest

from amends import Committed, Compensated, Rejected, RunningSaga, Signal, StepRejected, SyncRunningSaga
from tests.sdk.functions.shop import MINUTE, Item
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

approved = Signal("approved", bool)


async def warnings_after(shop, function, answer):
    async with shop.started(shop.saga(signals=[approved])(function)) as handle:
        await handle.signal(approved, answer, event_id="answer")
        assert isinstance(await shop.end(handle), Committed)
    return shop.rehearsal.warnings


@pytest.mark.provokes("unread-event-value")
@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize(("answer", "timeout"), [(False, None), (False, MINUTE), (True, None)])
@on_virtual_time
async def test_event_that_is_taken_for_its_value_warns(shop, is_blocking, answer, timeout):
    async def in_task(saga: RunningSaga, item: Item) -> None:
        if not await saga.receive(approved, timeout=timeout):
            raise Rejected("the sale was declined")

    def in_thread(saga: SyncRunningSaga, item: Item) -> None:
        if not saga.receive(approved, timeout=timeout):
            raise Rejected("the sale was declined")

    (warning,) = await warnings_after(shop, in_thread if is_blocking else in_task, answer)

    assert "tested the event of signal 'approved' and never read its value" in warning


@pytest.mark.provokes("compared-event")
@on_virtual_time
async def test_event_that_is_compared_with_a_value_gets_a_notice(shop):
    async def sale(saga: RunningSaga, item: Item) -> None:
        if await saga.receive(approved) == "reject":
            raise Rejected("the sale was declined")

    assert await warnings_after(shop, sale, False) == []
    (notice,) = shop.rehearsal.notices
    assert "compared the event of signal 'approved' with a value" in notice


@on_virtual_time
async def test_event_that_is_compared_with_other_signals_is_silent(shop):
    declined = Signal("declined")

    @shop.saga(signals=[approved, declined])
    async def sale(saga: RunningSaga, item: Item) -> bool:
        return await saga.receive(approved, declined) in (declined, "declined", None)

    async with shop.started(sale) as handle:
        await handle.signal(approved, True, event_id="answer")
        assert await handle.result() is False

    assert shop.rehearsal.notices == []


@on_virtual_time
async def test_value_that_is_read_after_a_wait_is_silent(shop):
    async def sale(saga: RunningSaga, item: Item) -> None:
        if event := await saga.receive(approved, timeout=MINUTE):
            await saga.sleep("cool_off", MINUTE)
            shop.log.append(event.value)

    assert await warnings_after(shop, sale, False) == []
    assert shop.log == [False]


@on_virtual_time
async def test_comparison_with_none_is_silent(shop):
    async def sale(saga: RunningSaga, item: Item) -> None:
        if await saga.receive(approved, timeout=MINUTE) is None:
            raise Rejected("nobody has answered")

    assert await warnings_after(shop, sale, False) == []


@pytest.mark.parametrize("drops_refund", [True, False])
@on_virtual_time
async def test_failed_step_excuses_only_the_calls_that_it_interrupts(shop, drops_refund):
    @shop.saga()
    async def book(saga: RunningSaga, item: Item) -> None:
        try:
            for call in [shop.do("seat", is_refused=True), shop.do("meal")]:
                await saga.call(call)
        except StepRejected:
            if drops_refund:
                shop.do("refund")
            raise

    if drops_refund:
        assert await shop.fault(book) == "dropped-call"
    else:
        assert isinstance(await shop.run(book), Compensated)


@pytest.mark.parametrize("refusal", [False, None])
@pytest.mark.parametrize("sees_result", [False, True])
@on_virtual_time
async def test_compensation_must_see_a_result_that_may_be_a_refusal(shop, refusal, sees_result):
    @shop.service.step
    def take() -> bool:
        return False

    @shop.service.step
    def withdraw() -> str | None:
        return None

    @shop.service.step
    def put_back(was_taken: bool | None) -> None:
        shop.log.append(was_taken)

    @shop.service.step
    def refund(receipt: str | None) -> None:
        shop.log.append(receipt)

    step, undo = (take, put_back) if refusal is False else (withdraw, refund)

    @shop.saga()
    async def buy(saga: RunningSaga, item: Item) -> None:
        compensation = (lambda result: undo(result)) if sees_result else shop.do("release")  # noqa: PLW0108 - a step itself would get the request
        if not await saga.call(step(), compensation=compensation):
            raise Rejected("the item is sold out")

    if sees_result:
        assert isinstance(await shop.run(buy), Compensated)
        assert shop.log == [refusal]
    else:
        assert await shop.fault(buy) == "false-result-compensated"
        assert shop.log == []
