"""A saga with a `repair_timeout` keeps its work after a failure, and goes on from the failed step (S18)."""

import asyncio
from datetime import timedelta

import pytest

from amends import Compensated, DefinitionError, Rejected, RunningSaga, Saga, Service, StepRejected, current_step
from amends.v1 import saga_pb2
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
    outcome,
    refusal,
    rehearsed,
    retry,
    shown,
    start_and_stop,
    trouble,
)

pytestmark = pytest.mark.virtual_time

vendor = Service("repair.Vendor", barrier=False)
keys = []


@vendor.step
async def order_part() -> None:
    keys.append(current_step().key)
    if "lost reply" in trouble:
        raise ConnectionResetError
    if "refusal" in trouble:
        raise Rejected("the credit limit is reached", reason="ABORTED")  # The coordinator has this reason too.


@order_part.compensate
async def return_part() -> None:
    keys.append(current_step().key)


@vendor.saga(**REPAIR)
async def repair_job(saga: RunningSaga) -> None:
    await saga.call(order_part())


@vendor.saga(**REPAIR)
async def fussy_trip(saga: RunningSaga) -> None:
    await saga.call("room", book("room"))
    try:
        await saga.call("car", book("nowhere"))
    except StepRejected as error:
        raise Rejected("no car, no trip", reason="TIMED_OUT") from error


@pytest.mark.sampled
@both_kinds
@pytest.mark.parametrize("cause", ["refuse book car", "bug book car", "down book car", "refuse pay"])
@rehearsed()
async def test_each_step_takes_effect_once_after_a_retry(rehearsal, saga, cause):
    handle, letter = await start_and_stop(rehearsal, saga(Trip()), cause)
    assert letter.reason == letter.REASON_FAILED
    assert (await shown(rehearsal)).stopped

    await asyncio.sleep(2 * 3_600)
    await rehearsal.retry(letter.dead_letter_id)

    await assert_clean_commit(handle)
    assert not (await shown(rehearsal)).attention_required
    assert effects() == WHOLE_TRIP


@pytest.mark.parametrize(("cause", "key_count"), [("refusal", 2), ("lost reply", 1)])
@rehearsed(vendor)
async def test_only_a_step_that_has_no_effect_gets_a_new_key(rehearsal, cause, key_count):
    """A vendor may have stored a refusal under its key. An unknown outcome must keep the key that deduplicates it."""
    keys.clear()
    handle, _ = await start_and_stop(rehearsal, repair_job(), cause)

    response = await retry(rehearsal)

    await assert_clean_commit(handle)
    assert len(set(keys)) == key_count
    assert (response.repeated_steps if key_count == 2 else response.resent_steps) == ["order_part"]


@pytest.mark.sampled
@both_kinds
@pytest.mark.parametrize(("cause", "reason"), [("refuse book car", "LIMIT"), ("down book car", "TIMED_OUT")])
@rehearsed()
async def test_without_a_retry_the_saga_rolls_back_for_its_first_failure(rehearsal, saga, cause, reason):
    handle, _ = await start_and_stop(rehearsal, saga(Trip()), cause)
    stopped_time = rehearsal.now

    result = await outcome(handle)

    assert isinstance(result, Compensated)
    assert result.reason == reason
    assert abs(rehearsal.now - stopped_time - 4 * HOUR) < timedelta(minutes=1)
    assert not (await shown(rehearsal)).attention_required
    assert effects() == ["book room", "cancel room"]


@both_kinds
@rehearsed()
async def test_a_final_reason_rolls_back_at_once(rehearsal, saga):
    trouble.add("decline pay")

    result = await rehearsal.run(saga(Trip()), saga_id="o")

    assert isinstance(result, Compensated)
    assert result.reason == "DECLINED"
    assert "a rerun would start it again" in await refusal(retry(rehearsal))


@rehearsed(vendor)
async def test_the_functions_own_rejection_is_final(rehearsal):
    assert isinstance(await rehearsal.run(fussy_trip()), Compensated)


@pytest.mark.sampled
@both_kinds
@pytest.mark.parametrize("cause", ["refuse book car", "refuse pay"])
@rehearsed()
async def test_an_abort_wins_while_the_saga_waits(rehearsal, saga, cause):
    handle, _ = await start_and_stop(rehearsal, saga(Trip()), cause)

    await handle.abort("the customer has cancelled")
    await refusal(retry(rehearsal, from_steps=["room"]))

    await asyncio.sleep(10)
    assert (await shown(rehearsal)).state == saga_pb2.Saga.STATE_COMPENSATED
    assert "pay" not in effects()
    assert effects()[-1] == "cancel room"


@pytest.mark.slow
@both_kinds
@rehearsed()
async def test_a_saga_near_its_timeout_gets_more_time(rehearsal, saga):
    trouble.add("down book car")
    handle = await rehearsal.client.start(saga(Trip()), saga_id="o")
    await asyncio.sleep(3_000)

    await retry(rehearsal, restart_timeout=True)
    await asyncio.sleep(3_000)
    trouble.clear()

    await assert_clean_commit(handle)
    assert not (await shown(rehearsal)).dead_letters


@pytest.mark.slow
@rehearsed()
async def test_a_timeout_that_begins_again_past_the_pivot_is_reported_again(rehearsal):
    trouble.add("down ship Oslo")
    await rehearsal.client.start(declared_trip(Trip()), saga_id="o")
    await asyncio.sleep(3_700)

    response = await retry(rehearsal, restart_timeout=True)
    assert not response.saga.attention_required

    await asyncio.sleep(3_700)
    letters = (await shown(rehearsal)).dead_letters
    assert [letter.HasField("close_time") for letter in letters] == [True, False]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"final_reasons": ["DECLINED"]}, "without a repair_timeout"),
        ({"repair_timeout": HOUR, "final_reasons": "DECLINED"}, "must be a list"),
        ({"repair_timeout": HOUR, "final_reasons": [402]}, "must be a list"),
        ({"repair_timeout": 60}, "repair_timeout"),
    ],
)
def test_invalid_options_are_refused(options, message):
    with pytest.raises(DefinitionError, match=message):
        Saga("invalid", input=Trip, **options)
