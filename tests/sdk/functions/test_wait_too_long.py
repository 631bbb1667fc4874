"""A wait that its saga cannot outlast is reported at once, instead of rolling the saga back much later."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from amends import Committed, DefinitionError, RunningSaga, Saga, Signal, SyncRunningSaga
from amends._functions import worker
from amends.testing import FunctionFailedError, Rehearsal
from amends.v1.operator_service_pb2 import TerminateSagaRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_pb2 import RESOLUTION_HAPPENED, DeadLetter
from tests.sdk.functions.shop import HOUR, MINUTE, SECOND, Event, Item, at, first_of, now_s
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

go = Signal("go", Event)
stop = Signal("stop", Event)
agreed = Signal("agreed", datetime)

TOO_LONG = {
    "sleep": lambda saga: saga.sleep("grace", HOUR),
    "until": lambda saga: saga.sleep("grace", until=saga.now() + HOUR),
    "receive": lambda saga: saga.receive(go, timeout=HOUR),
    "several signals": lambda saga: saga.receive(go, stop, timeout=2 * HOUR),
    "key": lambda saga: saga.receive(go, key="parcel", timeout=HOUR),
    "wait_for": lambda saga: saga.wait_for("go", Event, timeout=HOUR, on_timeout="continue"),
}


@pytest.mark.parametrize("form", ["async", "task", "blocking"])
@pytest.mark.parametrize("wait", TOO_LONG.values(), ids=TOO_LONG)
@on_virtual_time
async def test_lone_wait_of_the_whole_timeout_is_a_fault_in_every_run(shop, wait, form):
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.call("hold", shop.do("hold"))
        await saga.on_compensated("apologize", shop.do("apologize"))
        await (asyncio.create_task(wait(saga)) if form == "task" else wait(saga))

    def blocking(saga: SyncRunningSaga, item: Item) -> None:
        saga.call("hold", shop.do("hold"))
        wait(saga)

    function = shop.saga(signals=[go, stop], retry=None)(blocking if form == "blocking" else flow)

    assert await shop.fault(function) == "wait-too-long"
    assert shop.log == ["hold"]


@on_virtual_time
async def test_rehearsal_fails_at_once_and_names_the_wait_and_the_timeout(shop):
    @shop.saga(timeout=timedelta(days=30))
    async def offboard(saga: RunningSaga, item: Item) -> None:
        await saga.sleep("grace", timedelta(days=31))
        await saga.retriable("delete", shop.do("delete"))

    with pytest.raises(FunctionFailedError, match="timeout of 30 days would cut short the wait 'grace' of 31 days in"):
        async with Rehearsal({"shop": [shop.service]}) as rehearsal:
            await rehearsal.run(offboard(Item()))

    assert now_s() < 60


@on_virtual_time
async def test_child_is_held_to_its_own_timeout(shop):
    @shop.saga(timeout=MINUTE)
    async def child(saga: RunningSaga, item: Item) -> None:
        await saga.sleep("grace", MINUTE)

    @shop.saga()
    async def parent(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("child", child(item))

    with pytest.raises(FunctionFailedError, match=r"timeout of 0:01:00 .*\[wait-too-long]"):
        async with Rehearsal({"shop": [shop.service]}) as rehearsal:
            await rehearsal.run(parent(Item()))


@pytest.mark.parametrize("program", ["shorter", "untimed", "race", "beside a step", "late rival", "past the pivot"])
@on_virtual_time
async def test_right_program_commits(shop, program):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        match program:
            case "shorter":
                await saga.sleep("grace", HOUR - MINUTE)
            case "untimed":
                await saga.wait_for("go", Event)
            case "race":
                await first_of(saga.sleep("limit", 2 * HOUR), saga.wait_for("go", Event))
            case "beside a step":
                await asyncio.gather(saga.sleep("limit", 2 * HOUR), saga.pivot("pay", shop.do("pay", 10)))
            case "late rival":
                limit = asyncio.create_task(saga.sleep("limit", 2 * HOUR))
                await asyncio.sleep(0.1)
                await saga.wait_for("go", Event)
                limit.cancel()
            case "past the pivot":
                await saga.pivot("pay", shop.do("pay"))
                await saga.sleep("grace", 2 * HOUR)

    async with shop.started(flow) as handle:
        await at(60)
        if program in ("untimed", "race", "late rival"):
            await handle.signal("go", Event("1"))
        await at(3 * 3600)

        assert isinstance(await shop.end(handle), Committed)


@on_virtual_time
async def test_wait_that_an_older_release_began_replays(shop, monkeypatch):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.wait_for("go", Event, timeout=HOUR)
        await saga.pivot("pay", shop.do("pay"))

    monkeypatch.setattr(worker, "SAGA_TIMEOUT", "amends-header-of-no-node")
    async with shop.started(flow) as handle:
        await at(60)
        monkeypatch.undo()
        await handle.signal("go", Event("1"))

        assert isinstance(await shop.end(handle), Committed)


@on_virtual_time
async def test_timeout_names_the_waits_that_it_cuts_short(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.sleep("notice", 40 * MINUTE)
        await first_of(saga.sleep("grace", 40 * MINUTE), saga.wait_for("go", Event))

    async with shop.started(flow) as handle:
        end = await handle.wait()

    assert end.reason == "TIMED_OUT"
    assert end.failure.message.endswith("while it waited for grace, go-1")


# Waits that a signal may still end


def porting(shop, *, is_blocking=False):
    """Return a function that switches a line at the latest date that a partner has sent."""

    async def in_task(saga: RunningSaga, item: Item) -> None:
        await saga.call(shop.do("hold"))
        cutover = None
        while event := await saga.receive(agreed, deadline=cutover):
            cutover = event.value
        await saga.pivot(shop.do("switch"))

    def in_thread(saga: SyncRunningSaga, item: Item) -> None:
        saga.call(shop.do("hold"))
        cutover = None
        while event := saga.receive(agreed, deadline=cutover):
            cutover = event.value
        saga.pivot(shop.do("switch"))

    return shop.saga(signals=[agreed])(in_thread if is_blocking else in_task)


async def agree(handle, delay):
    """Send a date that is this long after the saga's start, and return the saga a minute later."""
    start_time = (await handle.get()).create_time.ToDatetime(UTC)
    date = delay if isinstance(delay, datetime) else start_time + delay
    await handle.signal(agreed, date, event_id=f"at {now_s()}")
    await asyncio.sleep(60)
    return await handle.get()


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("far", [HOUR + SECOND, datetime.max.replace(tzinfo=UTC)], ids=["beyond", "year 9999"])
@on_virtual_time
async def test_far_deadline_needs_attention_until_it_is_corrected(shop, far, is_blocking):
    async with shop.started(porting(shop, is_blocking=is_blocking)) as handle:
        await agree(handle, far)
        repeated = await agree(handle, far)
        corrected = await agree(handle, 10 * MINUTE)
        far_again = await agree(handle, far)
        await agree(handle, 0 * MINUTE)
        assert isinstance(await shop.end(handle), Committed)
        assert not (await handle.get()).attention_required

    (letter,) = repeated.dead_letters
    assert repeated.attention_required
    assert (letter.reason, letter.error_reason) == (DeadLetter.REASON_TIMED_OUT, "WAIT_TOO_LONG")
    assert letter.last_error == "the saga's timeout would cut short its wait for the signal agreed"
    assert not corrected.attention_required
    assert far_again.attention_required


@pytest.mark.parametrize("reason", ["TIMED_OUT", "ABORTED", "TERMINATED"])
@on_virtual_time
async def test_rollback_closes_the_dead_letter_of_a_far_deadline(shop, reason):
    async with shop.started(porting(shop)) as handle:
        await agree(handle, 2 * HOUR)
        if reason == "ABORTED":
            await handle.abort()
        elif reason == "TERMINATED":
            request = TerminateSagaRequest(saga_id=handle.saga_id, reason="the partner has left")
            await OperatorServiceStub(shop.rehearsal.channel).TerminateSaga(request)
        await at(3_700)
        saga = await handle.get()

    assert saga.failure.reason == reason
    assert saga.dead_letters[0].HasField("close_time")


@on_virtual_time
async def test_dead_letter_that_an_operator_has_closed_stays_closed(shop):
    async with shop.started(porting(shop)) as handle:
        (letter,) = (await agree(handle, 2 * HOUR)).dead_letters
        await shop.rehearsal.resolve(letter.dead_letter_id, RESOLUTION_HAPPENED)
        await asyncio.sleep(60)

        assert not (await handle.get()).attention_required


@on_virtual_time
async def test_worker_waits_for_a_signal_despite_a_long_timeout(shop, monkeypatch):
    @shop.saga(signals=[go])
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.receive(go, timeout=HOUR)
        await saga.pivot(shop.do("pay"))
        await saga.receive(go)

    def as_in_production(*arguments, new_worker=Rehearsal._new_worker):
        production_worker = new_worker(*arguments)
        production_worker.is_rehearsed = False
        return production_worker

    monkeypatch.setattr(Rehearsal, "_new_worker", as_in_production)
    async with shop.started(flow) as handle:
        await at(60)
        assert (await handle.get()).attention_required

        await handle.signal(go, Event("1"), event_id="1")
        await at(120)
        assert shop.log == ["pay"]
        assert not (await handle.get()).attention_required

        await at(3_700)
        assert (await handle.get()).attention_required  # The timeout past the pivot still gets its own dead letter.


@pytest.mark.parametrize("beside", ["step", "sleep"])
@on_virtual_time
async def test_listener_with_a_far_deadline_needs_no_attention_while_its_function_goes_on(shop, beside):
    @shop.saga(signals=[stop])
    async def flow(saga: RunningSaga, item: Item) -> None:
        listener = asyncio.create_task(saga.receive(stop, deadline=saga.now() + 2 * HOUR))
        await (saga.call(shop.do("seat", 30)) if beside == "step" else saga.sleep("cool_off", MINUTE))
        await saga.pivot(shop.do("pay"))
        await listener

    async with shop.started(flow) as handle:
        await at(300)

        assert not (await handle.get()).dead_letters


@on_virtual_time
async def test_sleep_until_any_date_may_race_a_signal(shop):
    @shop.saga(signals=[go])
    async def flow(saga: RunningSaga, item: Item) -> None:
        await first_of(saga.sleep("cutover", until=datetime.max.replace(tzinfo=UTC)), saga.receive(go, timeout=MINUTE))

    assert isinstance(await shop.run(flow), Committed)


# Declared sagas


@pytest.mark.parametrize(("timeout", "best_effort"), [(HOUR + SECOND, False), (HOUR, True)])
def test_declared_wait_that_its_saga_cannot_outlast_raises_at_import(timeout, best_effort):
    saga = Saga("s", input=Item)

    with pytest.raises(DefinitionError, match="'go': the saga's timeout of 1:00:00 would cut short a wait of 1:00:0"):
        saga.wait_for("go", Event, timeout=timeout, best_effort=best_effort)


def test_declared_wait_may_equal_the_timeout_if_that_changes_no_outcome(shop):
    saga = Saga("s", input=Item)

    saga.wait_for("go", Event, timeout=HOUR)
    saga.pivot("pay", shop.do("pay"))
    saga.wait_for("stop", Event, timeout=HOUR, best_effort=True)

    assert [step.name for step in saga.steps] == ["go", "pay", "stop"]
