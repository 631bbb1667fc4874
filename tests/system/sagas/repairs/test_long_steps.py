"""The retry of a long step that is half done."""

import asyncio
from datetime import timedelta

import pytest

from amends import Rejected, RunningSaga, Saga, Service, current_step
from tests.system.sagas.repairs.trips import (
    REPAIR,
    Trip,
    assert_clean_commit,
    book,
    effects,
    rehearsed,
    retry,
    start_and_stop,
    trouble,
)

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

mailer = Service("repair.Mailer", barrier=False)
sent = []
keys = set()


@mailer.step(heartbeat=timedelta(seconds=5), compensation=False)
async def invite(room: str) -> None:
    step = current_step()
    keys.add(step.key)
    for guest in range(step.last_checkpoint(int) or 0, 4):
        if guest == 2 and "refusal" in trouble:
            raise Rejected("the address is invalid")
        if guest == 2 and "bug" in trouble:
            raise KeyError(guest)

        sent.append(guest)
        step.report(room, checkpoint=guest + 1)
        await asyncio.sleep(1)


@mailer.saga(**REPAIR)
async def party(saga: RunningSaga, details: Trip) -> None:
    await saga.call("car", book(details.car))
    await saga.call(invite(details.room))


declared_party = Saga("declared_party", input=Trip, **REPAIR)
declared_party.step("car", book(declared_party.input.car))
declared_party.step("invite", invite(declared_party.input.room))

both_kinds = pytest.mark.parametrize("saga", [party, declared_party], ids=["function", "declared"])


async def stop_half_done(rehearsal, saga, cause):
    sent.clear()
    keys.clear()
    handle, _ = await start_and_stop(rehearsal, saga(Trip()), cause)
    assert sent == [0, 1]
    return handle


@both_kinds
@pytest.mark.parametrize("cause", ["refusal", "bug"])
@rehearsed(mailer)
async def test_a_step_without_a_compensation_resumes_from_its_checkpoint(rehearsal, saga, cause):
    handle = await stop_half_done(rehearsal, saga, cause)

    await retry(rehearsal)

    await assert_clean_commit(handle)
    assert sent == [0, 1, 2, 3]
    assert len(keys) == 1


@both_kinds
@rehearsed(mailer)
async def test_it_begins_again_if_the_step_before_it_is_undone(rehearsal, saga):
    """The compensation may have removed its work, which the old key or the checkpoint would then skip."""
    handle = await stop_half_done(rehearsal, saga, "refusal")

    await retry(rehearsal, from_steps=["car"])

    await assert_clean_commit(handle)
    assert effects() == ["book car", "cancel car", "book car"]
    assert sent == [0, 1, 0, 1, 2, 3]
    assert len(keys) == 2


@both_kinds
@rehearsed(mailer)
async def test_it_begins_again_with_a_corrected_input(rehearsal, saga):
    handle = await stop_half_done(rehearsal, saga, "refusal")

    await rehearsal.retry_saga("o", corrected=saga(Trip(room="hall")))

    await assert_clean_commit(handle)
    assert sent == [0, 1, 0, 1, 2, 3]
    assert len(keys) == 2
