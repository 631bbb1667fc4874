"""A function rolls back past its point of no return, but only if it accounts for every effect that would stay."""

import asyncio
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import grpc
import pytest

from amends import (
    Committed,
    Compensated,
    CompensationFailed,
    PastPointOfNoReturnError,
    Rejected,
    Retry,
    RunningSaga,
    Saga,
    Signal,
    StepFailed,
    SyncRunningSaga,
)
from amends.testing import FaultMatrix, OperatorRequiredError, Scenario
from amends.v1.operator_service_pb2 import RerunSagaRequest, ResolveDeadLetterRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.sdk.functions.shop import HOUR, MINUTE, SECOND, Event, Item, at
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.virtual_time, pytest.mark.invariant("S4", "S6")]

UNDONE = ["debit", "transfer", "undo debit"]


def returned(saga, undone="transfer"):
    return saga.roll_back("the bank has returned it", reason="BANK_FAILED", undone=undone)


def after_transfer(shop, rest, **options):
    """Return a function that runs `rest` after a debit and its pivot."""

    @shop.saga(**options)
    async def payout(saga: RunningSaga, item: Item) -> None:
        await saga.call("debit", shop.do("debit"))
        await saga.pivot("transfer", shop.do("transfer", item.takes_s))
        await rest(saga)

    return payout


async def on_signal(saga):
    await saga.wait_for("go", Event)
    await returned(saga)


async def after_a_while(saga):
    await saga.sleep("settlement", 2 * MINUTE)
    await returned(saga)


def rerun(shop, saga_id="s"):
    return OperatorServiceStub(shop.rehearsal.channel).RerunSaga(RerunSagaRequest(saga_id=saga_id, reason="again"))


# The rollback


@on_virtual_time
async def test_late_failure_ends_compensated_with_its_reason(shop):
    payout = after_transfer(shop, on_signal)
    payout.on_compensated("sorry", shop.do("sorry"))

    async with shop.started(payout) as handle:
        await at(600)
        await handle.signal("go", Event("1"))
        end = await shop.end(handle)
        saga = await handle.get()
        (listed,) = [each async for each in shop.rehearsal.client.list(failure_step="transfer")]

    assert isinstance(end, Compensated)
    assert (end.reason, end.failure.step, end.failure.message) == (
        "BANK_FAILED",
        "transfer",
        "the bank has returned it",
    )
    assert not any((end.unproven, saga.given_up, saga.point_of_no_return_passed))
    assert saga.point_of_no_return_step == "transfer"
    assert saga.undone_steps == listed.undone_steps == ["transfer"]
    assert shop.log == [*UNDONE, "sorry"]


@on_virtual_time
@pytest.mark.parametrize("catches", [False, True])
async def test_blocking_function_cannot_go_on_after_it(shop, catches):
    @shop.saga()
    def payout(saga: SyncRunningSaga, item: Item) -> None:
        saga.call("debit", shop.do("debit"))
        saga.pivot("transfer", shop.do("transfer"))
        with suppress(BaseException if catches else ()):
            returned(saga)
        saga.retriable("never", shop.do("never"))

    assert (await shop.run(payout)).reason == "BANK_FAILED"
    assert shop.log == UNDONE


@on_virtual_time
async def test_later_steps_are_compensated_kept_or_named(shop):
    async def rest(saga):
        await saga.try_call("points", shop.do("points"))
        await saga.call("mail", shop.do("mail"), compensation=False)
        await saga.call("read", shop.do("read"), read_only=True)
        await saga.retriable("fee", shop.do("fee"))
        await saga.on_compensated("sorry", shop.do("sorry"))
        await saga.sleep("settlement", MINUTE)
        await returned(saga, ["transfer", "fee"])

    async with shop.started(after_transfer(shop, rest)) as handle:
        end = await shop.end(handle)
        saga = await handle.get()

    assert end.failure.step == "transfer"
    assert (saga.undone_steps, saga.kept_steps) == (["transfer", "fee"], ["mail"])
    assert shop.log[-4:] == ["fee", "undo points", "undo debit", "sorry"]


@on_virtual_time
async def test_retriable_step_can_be_the_point_of_no_return(shop):
    @shop.saga()
    async def payout(saga: RunningSaga, item: Item) -> None:
        await saga.call("debit", shop.do("debit"))
        await saga.retriable("transfer", shop.do("transfer"))
        await returned(saga)

    assert (await shop.run(payout)).reason == "BANK_FAILED"
    assert shop.log == UNDONE


@on_virtual_time
async def test_rejected_pivot_of_the_same_name_does_not_count(shop):
    @shop.saga()
    async def payout(saga: RunningSaga, item: Item) -> None:
        with suppress(StepFailed):
            await saga.pivot("transfer", shop.do("first bank", is_refused=True))
        await saga.pivot("transfer", shop.do("second bank"))
        await returned(saga)

    assert (await shop.run(payout)).failure.step == "transfer_2"


@on_virtual_time
async def test_pivot_that_only_its_lookup_found_is_not_given_up(shop):
    @shop.service.step
    async def wire() -> str:
        raise ConnectionResetError

    @wire.lookup
    async def find_wire() -> str | None:
        return "found"

    @shop.saga()
    async def payout(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("transfer", wire())
        await returned(saga)

    async with shop.started(payout) as handle:
        end = await shop.end(handle)
        assert [saga async for saga in shop.rehearsal.client.list(given_up=True)] == []
    assert (end.reason, end.unproven) == ("BANK_FAILED", False)


# Refusals


@on_virtual_time
async def test_stray_rejection_undoes_nothing_and_the_advice_names_roll_back(shop):
    async def rest(_saga):
        raise Rejected("oops")

    async with shop.started(after_transfer(shop, rest)) as handle:
        await at(30)
        (letter,) = (await handle.get()).dead_letters
        request = ResolveDeadLetterRequest(
            dead_letter_id=letter.dead_letter_id, resolution="RESOLUTION_DID_NOT_HAPPEN", reason="undo it"
        )
        with pytest.raises(grpc.aio.AioRpcError, match=r"only roll_back\(\) in the function"):
            await OperatorServiceStub(shop.rehearsal.channel).ResolveDeadLetter(request)

    assert "call saga.roll_back() instead" in letter.last_error
    assert shop.log == ["debit", "transfer"]


@on_virtual_time
@pytest.mark.parametrize("form", ["retriable", "call", "try_call", "running"])
async def test_later_effect_without_a_stored_compensation_fails_the_run(shop, form):
    @shop.service.step
    async def ship() -> None:
        await asyncio.sleep(10)

    async def rest(saga):
        if form == "running":
            await asyncio.gather(saga.retriable(ship()), saga.sleep("moment", SECOND), returned_soon(saga))
        await getattr(saga, form)("ship", shop.do("ship") if form == "call" else ship())
        await returned(saga)

    async def returned_soon(saga):
        await saga.sleep("soon", 2 * SECOND)
        await returned(saga)

    letter = await shop.dead_letter(after_transfer(shop, rest))

    assert f"roll_back() would leave the effect of ship, in {__name__}.returned (line" in letter.last_error


@on_virtual_time
async def test_corrected_code_finishes_a_refused_rollback(shop):
    deployed = []

    async def rest(saga):
        mail = shop.do("mail")
        await (saga.call("mail", mail, compensation=False) if deployed else saga.retriable("mail", mail))
        await returned(saga)

    async with shop.started(after_transfer(shop, rest)) as handle:
        with pytest.raises(OperatorRequiredError) as parked:
            await shop.end(handle)
        deployed.append("fix")
        await shop.rehearsal.retry(parked.value.saga.dead_letters[0].dead_letter_id)
        assert (await shop.end(handle)).reason == "BANK_FAILED"

    assert shop.log == ["debit", "transfer", "mail", "undo debit"]


@on_virtual_time
@pytest.mark.parametrize(
    ("undone", "error"),
    [
        *((name, "must name a step that has succeeded and has no compensation") for name in ("debit", "typo", "fee")),
        *((value, "takes the name of a step in undone=") for value in ([], None, [print])),
    ],
)
async def test_undone_names_steps_that_have_succeeded_and_have_no_compensation(shop, undone, error):
    async def rest(saga):
        with suppress(StepFailed):
            await saga.try_call("fee", shop.do("fee", is_refused=True), compensation=False)
        await returned(saga, undone)

    assert error in (await shop.dead_letter(after_transfer(shop, rest))).last_error


def paying_twice(shop, undone):
    async def rest(saga):
        await saga.retriable("transfer", shop.do("second transfer"))
        await returned(saga, undone)

    return after_transfer(shop, rest)


@on_virtual_time
async def test_one_name_cannot_vouch_for_several_payments(shop):
    letter = await shop.dead_letter(paying_twice(shop, "transfer"))

    assert "must name exactly one step, and 2 have succeeded" in letter.last_error


@on_virtual_time
async def test_repeats_of_a_name_are_listed_with_their_numbers(shop):
    assert (await shop.run(paying_twice(shop, ["transfer", "transfer_2"]))).reason == "BANK_FAILED"


# Faults


@on_virtual_time
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("forgotten", ["roll_back", "recall"])
async def test_missing_await_fails_the_run(shop, forgotten):
    """The function would otherwise commit, or vouch for a transfer that it has never recalled."""

    async def rest(saga):
        if forgotten == "roll_back":
            returned(saga)
            return
        saga.call("recall", shop.do("recall"), compensation=False)
        await returned(saga)

    assert "was never awaited" in (await shop.dead_letter(after_transfer(shop, rest))).last_error


@on_virtual_time
async def test_dropped_call_fails_the_run(shop):
    async def rest(saga):
        shop.do("recall")
        await returned(saga)

    assert await shop.fault(after_transfer(shop, rest)) == "dropped-call"


@on_virtual_time
@pytest.mark.parametrize("style", ["gather", "task"])
async def test_call_that_starts_together_with_it_fails_the_run(shop, style):
    async def rest(saga):
        recall = saga.call("recall", shop.do("recall"), compensation=False)
        if style == "gather":
            await asyncio.gather(recall, returned(saga))
        task = asyncio.create_task(recall)
        await returned(saga)
        await task

    assert "step 'recall' would never run" in (await shop.dead_letter(after_transfer(shop, rest))).last_error


@on_virtual_time
async def test_no_that_is_taken_for_a_yes_refunds_nothing(shop):
    has_failed = Signal("has_failed", bool)

    async def rest(saga):
        if event := await saga.receive(has_failed):
            await returned(saga)
        assert event

    async with shop.started(after_transfer(shop, rest, signals=[has_failed])) as handle:
        await handle.signal(has_failed, False, event_id="event-1")
        with pytest.raises(OperatorRequiredError, match=r"\[unread-event-value]"):
            await shop.end(handle)

    assert shop.log == ["debit", "transfer"]


# Other tasks


@on_virtual_time
async def test_it_waits_for_running_calls_and_starts_no_more(shop):
    async def chain(saga):
        async with saga.savepoint():
            await saga.call("slow", shop.do("slow", 200))
            await saga.call("never", shop.do("never"))

    async def rest(saga):
        await asyncio.gather(chain(saga), after_a_while(saga), return_exceptions=True)

    assert (await shop.run(after_transfer(shop, rest))).reason == "BANK_FAILED"
    assert shop.log == ["debit", "transfer", "slow", "undo slow", "undo debit"]


@on_virtual_time
@pytest.mark.parametrize("afterwards", ["returns", "rejects", "cancels"])
async def test_no_other_task_can_change_the_ending(shop, afterwards):
    async def stubborn(saga):
        with suppress(BaseException):
            await after_a_while(saga)

    async def rest(saga):
        listener = asyncio.create_task(stubborn(saga))
        await saga.try_call("slow", shop.do("slow", 200))
        if afterwards == "rejects":
            raise Rejected("something else")
        if afterwards == "cancels":
            listener.cancel()
            await listener
            await saga.retriable("never", shop.do("never"))

    assert (await shop.run(after_transfer(shop, rest))).reason == "BANK_FAILED"
    assert shop.log == ["debit", "transfer", "slow", "undo slow", "undo debit"]


@on_virtual_time
async def test_listener_from_before_the_pivot_takes_its_signal_and_leaves_the_other_untaken(shop):
    @shop.saga()
    async def payout(saga: RunningSaga, item: Item) -> None:
        listener = asyncio.create_task(on_signal(saga))
        await saga.pivot("transfer", shop.do("transfer"))
        await saga.sleep("settlement", 10 * MINUTE)
        listener.cancel()

    async with shop.started(payout) as handle:
        await at(60)
        await handle.signal("stop", Event("1"))
        await handle.signal("go", Event("2"))
        assert (await shop.end(handle)).reason == "BANK_FAILED"
        assert (await handle.get()).untaken_signals == ["stop"]


@on_virtual_time
async def test_it_works_inside_a_savepoint_and_skips_what_is_compensated(shop):
    async def rest(saga):
        await saga.compensate("debit")
        async with saga.savepoint():
            await saga.call("points", shop.do("points"))
            await returned(saga)

    assert (await shop.run(after_transfer(shop, rest))).reason == "BANK_FAILED"
    assert shop.log == [*UNDONE, "points", "undo points"]


@on_virtual_time
async def test_cancelled_savepoint_holds_nothing_back(shop):
    async def block(saga):
        async with saga.savepoint():
            await saga.call("points", shop.do("points"))
            await saga.sleep("long", HOUR)

    async def rest(saga):
        task = asyncio.create_task(block(saga))
        await saga.sleep("moment", MINUTE)
        task.cancel()
        await asyncio.wait([task])
        await saga.on_compensated("sorry", shop.do("sorry"))
        await returned(saga)

    assert (await shop.run(after_transfer(shop, rest))).reason == "BANK_FAILED"
    assert shop.log == ["debit", "transfer", "points", "undo points", "undo debit", "sorry"]


@on_virtual_time
@pytest.mark.parametrize("victim", ["coordinator", "worker"])
async def test_crash_while_it_waits_for_a_call_changes_nothing(shop, victim):
    async def rest(saga):
        await saga.on_compensated("sorry", shop.do("sorry"))
        await asyncio.gather(saga.try_call("slow", shop.do("slow", 200)), after_a_while(saga))

    async with shop.started(after_transfer(shop, rest, retry=Retry())) as handle:  # The crash fails one run.
        await at(121)
        shop.rehearsal.kill() if victim == "coordinator" else await shop.rehearsal.restart("shop")
        assert (await shop.end(handle)).reason == "BANK_FAILED"

    assert shop.log == ["debit", "transfer", "slow", "undo slow", "undo debit", "sorry"]


# Aborts, locks, parents and reruns


@on_virtual_time
@pytest.mark.invariant("S10")
async def test_abort_that_the_pivot_has_refused_does_not_become_the_reason(shop):
    async with shop.started(after_transfer(shop, after_a_while), Item(takes_s=10)) as handle:
        await at(5)
        with pytest.raises(PastPointOfNoReturnError):
            await handle.abort("the seller has cancelled")
        assert (await shop.end(handle)).reason == "BANK_FAILED"


@on_virtual_time
@pytest.mark.invariant("S14")
async def test_lock_is_kept_through_a_rollback_that_needs_an_operator(shop):
    outage = ["refunds"]

    @shop.service.step
    async def refund() -> None:
        if outage:
            raise Rejected("broken")

    @shop.saga(lock_timeout=HOUR)
    async def payout(saga: RunningSaga, item: Item) -> None:
        await saga.call("debit", shop.do("debit"), compensation=refund())
        await saga.pivot("transfer", shop.do("transfer"))
        await returned(saga)

    payout.lock("seller")

    async with shop.started(payout) as first:
        second = await shop.rehearsal.client.start(payout(Item()))
        end = await first.wait()
        assert isinstance(end, CompensationFailed)
        assert shop.log.count("debit") == 1

        outage.clear()
        await shop.rehearsal.retry(end.dead_letters[0].dead_letter_id)
        assert [(await shop.end(handle)).reason for handle in (first, second)] == ["BANK_FAILED"] * 2


def with_second_bank(shop):
    first_bank = after_transfer(shop, after_a_while, signals=[])

    @shop.saga()
    async def parent(saga: RunningSaga, item: Item) -> None:
        try:
            await saga.pivot(first_bank(item))
        except StepFailed as failure:
            await saga.pivot("second_bank", shop.do(f"second bank after {failure.reason}"))

    return parent


@on_virtual_time
async def test_parent_sees_a_rejection_and_may_try_another_bank(shop):
    assert isinstance(await shop.run(with_second_bank(shop)), Committed)
    assert shop.log == [*UNDONE, "second bank after BANK_FAILED"]


@on_virtual_time
@pytest.mark.invariant("S10")
async def test_parents_stored_abort_applies_once_its_child_has_rolled_back(shop):
    async with shop.started(with_second_bank(shop)) as handle:
        await at(100)
        await handle.abort("the seller has cancelled")
        assert (await shop.end(handle)).reason == "ABORTED"

    assert shop.log == UNDONE


@on_virtual_time
@pytest.mark.invariant("S15")
@pytest.mark.parametrize("role", ["itself", "function's pivot", "declared pivot"])
async def test_neither_the_saga_nor_its_parent_can_be_rerun(shop, role):
    payout = after_transfer(shop, after_a_while, signals=[])

    @shop.saga(signals=[])
    async def parent(saga: RunningSaga, item: Item) -> None:
        await saga.call("hold", shop.do("hold"))
        await saga.pivot(payout(item))

    declared = Saga("declared", input=Item)
    declared.step("hold", shop.do("hold"))
    declared.pivot("payout", payout(declared.input))

    async with shop.started({"itself": payout, "function's pivot": parent, "declared pivot": declared}[role]) as handle:
        assert (await shop.end(handle)).reason == "BANK_FAILED"
        with pytest.raises(grpc.aio.AioRpcError, match="was rolled back past its point of no return"):
            await rerun(shop)
        assert [saga.rerun_impossible async for saga in shop.rehearsal.client.list(definition="payout")] == [True]

    assert shop.log == (UNDONE if role == "itself" else ["hold", *UNDONE, "undo hold"])


@on_virtual_time
async def test_saga_whose_pivot_was_rejected_can_still_be_rerun(shop):
    @shop.saga(signals=[])
    async def payout(saga: RunningSaga, item: Item) -> None:
        await saga.pivot("transfer", shop.do("transfer", is_refused=True))
        await returned(saga)

    async with shop.started(payout) as handle:
        await shop.end(handle)
        assert (await rerun(shop)).started


@on_virtual_time
async def test_retriable_child_is_parked_and_a_retry_starts_another(shop):
    async def rest(saga):
        if saga.saga_id == "s~payout":
            await returned(saga)

    payout = after_transfer(shop, rest)

    @shop.saga()
    async def parent(saga: RunningSaga, item: Item) -> None:
        await saga.retriable(payout(item))

    async with shop.started(parent) as handle:
        with pytest.raises(OperatorRequiredError) as parked:
            await shop.end(handle)
        (letter,) = parked.value.saga.dead_letters
        assert (letter.step, letter.error_reason) == ("payout", "BANK_FAILED")
        assert shop.log == UNDONE

        await shop.rehearsal.retry(letter.dead_letter_id)
        assert isinstance(await shop.end(handle), Committed)

    assert shop.log == [*UNDONE, "debit", "transfer"]


# The fault matrix


def matrix_of(shop, rest, **options):
    @asynccontextmanager
    async def world():
        yield SimpleNamespace(participants=lambda: {"shop": [shop.service]}, check=lambda _: None)

    return FaultMatrix(after_transfer(shop, rest), input=Item(), world=world, **options)


@pytest.mark.parametrize("is_refused", [False, True])
def test_matrix_reports_a_rollback_that_would_be_refused(shop, is_refused):
    async def rest(saga):
        await saga.call("mail", shop.do("mail"), **({} if is_refused else {"compensation": False}))
        if (await saga.wait_for("go", Event)).id == "failed":
            await returned(saga)

    scenario = Scenario("returned", signals={"go": Event("failed")}, expect=Compensated)
    matrix = matrix_of(shop, rest, signals={"go": Event("settled")}, scenarios=[scenario])

    result = matrix.run("payout/returned/no-fault")

    assert result.consistent != is_refused, result.report()
    assert ("would leave the effect of mail" in result.report()) == is_refused


@pytest.mark.parametrize("fault", ["amends_run/action/replayed", "settle/action/rejected"])
def test_matrix_accepts_a_rollback_after_a_tried_step_has_failed(shop, fault):
    async def rest(saga):
        try:
            await saga.try_call("settle", shop.do("settle"))
        except StepFailed:
            await returned(saga)

    path = "payout/settle-rejected" if fault.startswith("amends_run") else "payout"

    result = matrix_of(shop, rest).run(f"{path}/{fault}")

    assert result.consistent, result.report()
    assert result.end.startswith("COMPENSATED")
