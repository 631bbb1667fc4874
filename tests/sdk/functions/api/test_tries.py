"""A function handles a step's failure on either side of its point of no return, and compensates single steps."""

import asyncio
from contextlib import suppress

import pytest

from amends import (
    Committed,
    Compensated,
    OnUnknown,
    Rejected,
    Retry,
    RunningSaga,
    StepFailed,
    StepGivenUp,
    StepRejected,
    SyncRunningSaga,
    TryLater,
)
from tests.sdk.functions.shop import HOUR, MINUTE, Event, Item, now_s
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

either_side = pytest.mark.parametrize("is_past_pivot", [False, True])


def failing_step(shop, error):
    @shop.service.step
    async def fail(item: Item) -> Item:
        raise error.with_traceback(None)  # Otherwise each attempt would lengthen the traceback that is logged.

    @fail.compensate
    async def undo_failed(item: Item, _response: Item | None) -> None:
        shop.log.append("undo failed")

    return fail(Item())


@either_side
@pytest.mark.parametrize(
    ("error", "raised", "undone"),
    [
        (Rejected("no"), StepRejected, []),
        (TryLater("down"), StepGivenUp, []),
        (KeyError(), StepGivenUp, ["undo failed"]),
    ],
)
@on_virtual_time
async def test_failure_is_raised_once_no_effect_is_left(shop, is_past_pivot, error, raised, undone):
    first = failing_step(shop, error)

    @shop.saga(timeout=3 * HOUR)
    async def flow(saga: RunningSaga, item: Item) -> Item:
        await (saga.pivot if is_past_pivot else saga.call)("begin", shop.do("begin"))
        try:
            return await saga.try_call("pay", first, on_unknown=OnUnknown.COMPENSATE)
        except StepFailed as failed:
            await saga.try_call("pay", shop.do("fallback"))
            await saga.sleep("replay", MINUTE)
            return Item(type(failed).__name__)

    assert (await shop.run(flow)).output == Item(raised.__name__)
    assert shop.log == ["begin", *undone, "fallback"]
    assert (now_s() > 3_000) == (is_past_pivot and raised is StepGivenUp)


@on_virtual_time
async def test_unknown_outcome_without_a_barrier_gets_no_fallback(shop):
    first = failing_step(shop, KeyError())

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        with suppress(StepFailed):
            await saga.try_call("pay", first, at_most_once=True)
        await saga.try_call("pay", shop.do("fallback"))

    assert (await shop.dead_letter(flow)).step == "pay"
    assert shop.log == []


@on_virtual_time
async def test_uncaught_outage_rolls_back_as_given_up(shop):
    first = failing_step(shop, TryLater("down"))

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        with suppress(StepRejected):
            await saga.try_call("pay", first)

    async with shop.started(flow) as handle:
        assert isinstance(await shop.end(handle), Compensated)
        assert (await handle.get()).given_up


@on_virtual_time
async def test_spent_call_is_given_up_and_not_rejected(shop):
    query = failing_step(shop, KeyError())

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        with pytest.raises(StepGivenUp) as caught:
            await saga.call("ask", query, read_only=True)
        assert not isinstance(caught.value, StepRejected)

    assert isinstance(await shop.run(flow), Committed)


@on_virtual_time
async def test_uncaught_failure_past_the_pivot_parks_its_step(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("pay", shop.do("pay"))
        await saga.try_call("extend", shop.do("extend", is_refused=True), compensation=False)

    letter = await shop.dead_letter(flow)
    assert letter.step == "extend"
    assert letter.error_reason == "DECLINED"


@pytest.mark.parametrize(
    ("first", "log"),
    [("rejected", ["second"]), ("compensated", ["first", "undo first", "second"]), ("paid", ["first"])],
)
@on_virtual_time
async def test_race_with_a_timer_never_pays_two_providers(shop, first, log):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        slow = asyncio.create_task(saga.try_call("pay", shop.do("first", 20, is_refused=first == "rejected")))
        await saga.sleep("patience", MINUTE / 60)
        slow.cancel()
        if first == "compensated":
            await saga.compensate("pay")
        await saga.try_call("pay", shop.do("second"))

    if first == "paid":
        assert (await shop.dead_letter(flow)).error_reason == "STEP_CANCELLED"
    else:
        assert isinstance(await shop.run(flow), Committed)
    assert shop.log == log


@either_side
@on_virtual_time
async def test_compensate_undoes_each_step_of_a_name_once(shop, is_past_pivot):
    @shop.saga()
    def flow(saga: SyncRunningSaga, item: Item) -> None:
        saga.call("deposit", shop.do("a"))
        (saga.pivot if is_past_pivot else saga.call)("other", shop.do("other"))
        for name in "bc":
            with suppress(StepRejected):
                saga.try_call("deposit", shop.do(name, is_refused=name == "b"))
        saga.compensate("deposit", every=True)
        saga.sleep("replay", MINUTE)
        saga.compensate("deposit", every=True)
        if not is_past_pivot:
            raise Rejected("no")

    assert isinstance(await shop.run(flow), Committed if is_past_pivot else Compensated)
    assert shop.log == ["a", "other", "c", "undo c", "undo a"] + ([] if is_past_pivot else ["undo other"])


@pytest.mark.parametrize(("name", "error"), [("typo", "none has 'typo'"), ("deposit", "run it with try_call()")])
@on_virtual_time
async def test_compensate_undoes_nothing_if_it_cannot_undo_everything(shop, name, error):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("pay", shop.do("pay"))
        await saga.call("deposit", shop.do("a"))
        await saga.try_call("deposit", shop.do("b"))
        await saga.compensate(name)

    assert error in (await shop.dead_letter(flow)).last_error


@on_virtual_time
async def test_repeated_names_are_numbered(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        for name in ("a", "a_2", "a", "a_3", "x" * 64, "x" * 64):
            await saga.call(name, shop.do(name))
        await saga.sleep("a", MINUTE)

    async with shop.started(flow) as handle:
        assert isinstance(await shop.end(handle), Committed)
        _launch, *names = [intent.step for intent in (await handle.get()).intents]
    assert names == ["a", "a_2", "a_3", "a_3_2", "x" * 64, "x" * 62 + "_2", "a_4"]


@on_virtual_time
async def test_time_and_ids_are_the_same_in_every_run(shop):
    seen = set()

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        for _ in range(2):
            seen.add((saga.now(), saga.uuid()))
            await saga.call("work", shop.do("work", 2))
            seen.add((saga.now(), saga.uuid()))
            await saga.sleep("replay", MINUTE)

    assert isinstance(await shop.run(flow), Committed)
    times, ids = zip(*sorted(seen), strict=True)
    assert [(time - times[0]).total_seconds() for time in times] == pytest.approx([0, 2, 62, 64], rel=0.1)
    assert len(set(ids)) == 4


@on_virtual_time
async def test_status_follows_the_function_but_not_its_suspensions(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        saga.set_status("waiting")
        try:
            await saga.wait_for("go", Event)
        finally:
            saga.set_status("é" * 200)

    async with shop.started(flow) as handle:
        await asyncio.sleep(30)
        assert (await handle.get()).status == "waiting"
        await handle.signal("go", Event("1"))
        await shop.end(handle)
        assert (await handle.get()).status == "é" * 128


def child_with_fallback(shop, error, *, is_past_pivot, **options):
    first = failing_step(shop, error)

    @shop.saga()
    async def payment(saga: RunningSaga, item: Item) -> None:
        await saga.call("pay", first, at_most_once=True)

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await (saga.pivot if is_past_pivot else saga.call)("begin", shop.do("begin"))
        try:
            await saga.try_call(
                "pay", payment(item), compensation=None if is_past_pivot else shop.do("refund"), **options
            )
        except StepFailed:
            await saga.try_call("pay", shop.do("fallback"))
            await saga.sleep("replay", MINUTE)

    return flow


@either_side
@on_virtual_time
async def test_child_with_an_unproven_rollback_gets_no_fallback(shop, is_past_pivot):
    async with shop.started(child_with_fallback(shop, KeyError(), is_past_pivot=is_past_pivot)) as handle:
        await asyncio.sleep(30)
        assert shop.log == ["begin", "undo failed"]
        (letter,) = (await handle.get()).dead_letters
    assert "child saga s~pay has rolled back" in letter.last_error


@either_side
@pytest.mark.parametrize(
    ("error", "options"), [(Rejected("no"), {}), (KeyError(), {"on_unknown": OnUnknown.COMPENSATE})]
)
@on_virtual_time
async def test_child_gets_a_fallback_if_its_rollback_is_proven_or_trusted(shop, is_past_pivot, error, options):
    assert isinstance(
        await shop.run(child_with_fallback(shop, error, is_past_pivot=is_past_pivot, **options)), Committed
    )
    assert shop.log[-1] == "fallback"


@pytest.mark.parametrize("is_child", [False, True])
@pytest.mark.parametrize(
    ("error", "has_cause", "is_given_up"),
    [(TryLater("down"), True, True), (TryLater("down"), False, False), (Rejected("no"), True, False)],
)
@on_virtual_time
async def test_rejection_from_an_outage_counts_as_given_up(shop, is_child, error, has_cause, is_given_up):
    payment = failing_step(shop, error)

    @shop.saga(timeout=10 * MINUTE)
    async def flow(saga: RunningSaga, item: Item) -> None:
        try:
            await saga.try_call("pay", payment)
        except StepFailed as failed:
            raise Rejected("not paid", reason="UNPAID") from (failed if has_cause else None)

    @shop.saga()
    async def parent(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("child", flow(item))

    async with shop.started(parent if is_child else flow) as handle:
        assert (await shop.end(handle)).reason == "UNPAID"
        assert (await handle.get()).given_up == is_given_up
        listed = [saga.saga_id async for saga in shop.rehearsal.client.list(given_up=True)]
    assert ("s" in listed) == is_given_up


@pytest.mark.parametrize(
    ("method", "declared", "outage", "is_answered"),
    [
        ("call", Retry(maximum_attempts=2), 5 * MINUTE, True),
        ("call", Retry(total_timeout=MINUTE), 5 * MINUTE, True),
        ("call", Retry(total_timeout=2 * HOUR), 65 * MINUTE, True),
        ("try_call", Retry(maximum_attempts=2), 5 * MINUTE, False),
    ],
)
@on_virtual_time
async def test_declared_retry_ends_a_read_after_the_pivot_only_in_try_call(shop, method, declared, outage, is_answered):
    @shop.service.step(read_only=True, retry=declared)
    async def track(item: Item) -> None:
        if now_s() < outage.total_seconds():
            raise ConnectionError
        shop.log.append("track")

    @shop.saga(timeout=3 * HOUR)
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("pay", shop.do("pay"))
        with suppress(StepGivenUp):
            await getattr(saga, method)(track(item))

    assert isinstance(await shop.run(flow), Committed)
    assert ("track" in shop.log) is is_answered
