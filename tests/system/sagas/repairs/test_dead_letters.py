"""An operator resolves the step that has stopped a saga, or retries it with force or a longer timeout."""

import asyncio
from datetime import timedelta

import pytest

from amends import Committed, Compensated, Guarantee, Retry, RunningSaga, Service
from amends.v1.operator_service_pb2 import ListDeadLettersRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_pb2 import RESOLUTION_DID_NOT_HAPPEN, RESOLUTION_HAPPENED, Offer
from tests.system.sagas.repairs.trips import (
    HOUR,
    REPAIR,
    WHOLE_TRIP,
    Trip,
    assert_clean_commit,
    book,
    both_kinds,
    declared_trip,
    effects,
    open_letters,
    outcome,
    refusal,
    rehearsed,
    retry,
    shown,
    start_and_stop,
    trouble,
)

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

vendor = Service("repair.Vendor", barrier=False)
TWICE = Retry(maximum_attempts=2)
orders = []


@vendor.step
async def order_part() -> None:
    orders.append("part")
    if "lost reply" in trouble:
        raise ConnectionResetError


@order_part.compensate
async def return_part() -> None:
    orders.remove("part")


@vendor.step(read_only=True)
async def check_credit() -> None:
    await asyncio.sleep(40)


@vendor.step
async def build_part() -> None:
    await asyncio.sleep(40)


@build_part.compensate
async def scrap_part() -> None:
    pass


@vendor.saga(**REPAIR)
async def job(saga: RunningSaga, kind: str) -> None:
    if kind == "slow read":
        await saga.call(check_credit(), timeout=timedelta(seconds=5), retry=TWICE)
    elif kind == "slow write":
        await saga.call(build_part(), timeout=timedelta(seconds=5), retry=TWICE)
    elif kind == "short window":
        await saga.call(order_part(), idempotency_window=HOUR, retry=TWICE)
    else:
        await saga.call(order_part(), guarantee=Guarantee.NONE)


@vendor.saga(**REPAIR)
async def package(saga: RunningSaga) -> None:
    async with saga.savepoint():
        await saga.call("room", book("room"))
        await saga.call("car", book("car"))


async def conditions(rehearsal):
    """Return what each command that is offered for the saga's open dead letter needs."""
    request = ListDeadLettersRequest(saga_id="o", with_offers=True)
    (letter,) = (await OperatorServiceStub(rehearsal.channel).ListDeadLetters(request)).dead_letters
    offers = [*letter.offers, *(await shown(rehearsal, with_offers=True)).offers]
    return {offer.command: offer.condition for offer in offers}


@pytest.mark.sampled
@both_kinds
@pytest.mark.parametrize("cause", ["refuse book car", "refuse pay"])
@rehearsed()
async def test_the_saga_goes_on_after_a_step_that_was_done_by_hand(rehearsal, saga, cause):
    handle, letter = await start_and_stop(rehearsal, saga(Trip()), cause)

    resolved = await rehearsal.resolve(letter.dead_letter_id, RESOLUTION_HAPPENED)

    assert not resolved.stopped
    assert resolved.point_of_no_return_passed == (cause == "refuse pay")
    await assert_clean_commit(handle)
    assert effects() == [effect for effect in WHOLE_TRIP if not cause.endswith(effect)]


@rehearsed()
async def test_a_rollback_asks_an_operator_to_undo_a_step_that_was_done_by_hand(rehearsal):
    """S4: the barrier has only the refusal, so it cannot tell that there is work to undo."""
    _, letter = await start_and_stop(rehearsal, declared_trip(Trip()), "refuse book car")
    trouble.add("decline pay")

    await rehearsal.resolve(letter.dead_letter_id, RESOLUTION_HAPPENED)

    _, parked = (await rehearsal.settled("o")).dead_letters
    assert parked.dead_letter_id.startswith("o/car/compensation/")
    assert "Undo it by hand" in await refusal(rehearsal.retry(parked.dead_letter_id))


@rehearsed(vendor)
async def test_a_step_that_did_not_happen_leaves_the_saga_stopped_for_a_retry(rehearsal):
    handle, letter = await start_and_stop(rehearsal, job("no key"), "lost reply")

    await rehearsal.resolve(letter.dead_letter_id, RESOLUTION_DID_NOT_HAPPEN)
    (second,) = await open_letters(rehearsal)
    assert second.error_reason == "RESOLVED_DID_NOT_HAPPEN"

    assert (await retry(rehearsal)).repeated_steps == ["order_part"]
    await assert_clean_commit(handle)


@rehearsed(vendor)
async def test_a_step_that_may_have_run_is_not_sent_again_once_it_is_found(rehearsal):
    orders.clear()
    handle, letter = await start_and_stop(rehearsal, job("no key"), "lost reply")

    await rehearsal.resolve(letter.dead_letter_id, RESOLUTION_HAPPENED)

    await assert_clean_commit(handle)
    assert orders == ["part"]


@rehearsed(vendor)
async def test_a_savepoint_that_was_undone_runs_again_as_a_whole(rehearsal):
    handle, letter = await start_and_stop(rehearsal, package(), "refuse book car")
    assert "has already acted" in await refusal(rehearsal.resolve(letter.dead_letter_id, RESOLUTION_HAPPENED))

    await retry(rehearsal)

    await assert_clean_commit(handle)
    assert effects() == ["book room", "cancel room", "book room", "book car"]


@rehearsed()
async def test_a_timeout_can_be_retried_but_not_resolved(rehearsal):
    handle, _ = await start_and_stop(rehearsal, declared_trip(Trip()), "down book car")

    offered = await conditions(rehearsal)

    accepted = {command for command, condition in offered.items() if condition == Offer.CONDITION_NONE}
    assert accepted == {Offer.COMMAND_RETRY, Offer.COMMAND_RETRY_SAGA, Offer.COMMAND_ABORT}
    await handle.abort("enough")
    assert isinstance(await outcome(handle), Compensated)


@pytest.mark.parametrize("kind", ["slow read", "slow write"])
@rehearsed(vendor)
async def test_a_retry_gives_the_failed_step_a_longer_timeout(rehearsal, kind):
    handle, letter = await start_and_stop(rehearsal, job(kind))

    await rehearsal.retry(letter.dead_letter_id, timeout=timedelta(minutes=1))

    assert isinstance(await outcome(handle), Committed)


@pytest.mark.parametrize(("kind", "cause"), [("short window", "key may have expired"), ("no key", "safe to repeat")])
@rehearsed(vendor)
async def test_a_step_that_no_key_would_deduplicate_needs_force(rehearsal, kind, cause):
    """S16: the provider forgets its key while the saga waits, or has never had one."""
    handle, _ = await start_and_stop(rehearsal, job(kind), "lost reply")
    await asyncio.sleep(2 * 3_600)
    orders.clear()

    assert cause in await refusal(retry(rehearsal))
    assert "--force" in await refusal(retry(rehearsal, from_steps=["order_part"]))
    offered = await conditions(rehearsal)
    assert offered[Offer.COMMAND_RETRY] == offered[Offer.COMMAND_RETRY_SAGA] == Offer.CONDITION_FORCED
    assert orders == []

    await retry(rehearsal, forced=True)
    assert (await outcome(handle)).unproven
    assert orders == ["part"]
