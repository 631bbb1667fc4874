"""A retry beside other work: parallel tasks, children, locks, queued calls, a schedule and a cached run."""

import asyncio
from dataclasses import dataclass
from datetime import date, timedelta

import pytest

from amends import Compensated, Rejected, Retry, RunningSaga, Saga, Schedule, Service, StepGivenUp, StepRejected
from amends.testing import Rehearsal
from amends.v1 import saga_pb2
from tests.support.virtual_time import on_virtual_time
from tests.system.sagas.repairs.trips import (
    HOUR,
    REPAIR,
    WHOLE_TRIP,
    Trip,
    assert_clean_commit,
    book,
    declared_trip,
    effects,
    outcome,
    refusal,
    rehearsed,
    retry,
    ship,
    shop,
    start_and_stop,
    trouble,
)

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

agency = Service("repair.Agency", barrier=False)
SEAT_COUNT = 140  # more than the calls that a run sends at once
done = []


@agency.step(concurrency=2)
async def mail(number: int) -> None:
    await asyncio.sleep(number and 1)
    if f"refuse mail {number}" in trouble:
        raise Rejected("the mailbox is full")
    done.append(number)


@agency.step
async def hold(number: int) -> None:
    if f"refuse hold {number}" in trouble:
        raise Rejected("the seat is taken")
    await asyncio.sleep(1)
    done.append(number)


@agency.step(read_only=True)
async def forecast() -> None:
    raise ConnectionResetError


@agency.saga(**REPAIR)
async def charter(saga: RunningSaga) -> None:
    await asyncio.gather(*(saga.call(f"seat_{seat}", hold(seat), compensation=False) for seat in range(SEAT_COUNT)))


@agency.saga(**REPAIR)
async def newsletter(saga: RunningSaga) -> None:
    await asyncio.gather(*(saga.call(f"mail_{number}", mail(number), compensation=False) for number in range(6)))


@agency.saga(**REPAIR)
async def outing(saga: RunningSaga) -> None:
    """The marker for the step that is given up holds an outcome number, which the rewind of the room changes."""

    async def plan_for_weather():
        try:
            await saga.try_call(forecast(), retry=Retry(maximum_attempts=2, initial_delay=timedelta(seconds=5)))
        except StepRejected:
            await saga.call("tent", book("tent"))
        except StepGivenUp:
            await saga.call("umbrella", book("umbrella"))

    weather = asyncio.create_task(plan_for_weather())
    try:
        await saga.call("room", book("room"))
    finally:
        await weather


@agency.saga(timeout=HOUR)
async def long_tour(saga: RunningSaga) -> None:
    for day in range(12):  # A worker caches a run with such a history.
        await saga.call(f"day_{day}", book(f"day {day}"))
    await saga.sleep("pause", timedelta(minutes=10))


@agency.step
async def drive(length_s: int) -> None:
    await asyncio.sleep(length_s)
    done.append(length_s)


@drive.compensate
async def drive_back(length_s: int) -> None:
    done.append(-length_s)


@dataclass
class Route:
    legs: list[int]


transfers = Saga("transfers", input=Route, timeout=HOUR)
transfers.for_each("legs", transfers.input.legs, drive, concurrency=1, timeout=timedelta(minutes=2))

car_rental = Saga("car_rental", input=Trip, timeout=HOUR)
car_rental.step("car", book(car_rental.input.car))

slow_room = Saga("slow_room", input=Trip, timeout=10 * HOUR)
slow_room.step("room", book(slow_room.input.room))
slow_room.sleep("pause", 8 * HOUR)


@agency.saga(**REPAIR)
async def holiday(saga: RunningSaga) -> None:
    await asyncio.gather(
        saga.call("car", car_rental(Trip()), compensation=ship("the car back")),
        saga.call("room", slow_room(Trip()), compensation=ship("the key back")),
    )


@agency.saga(timeout=HOUR)
async def family(saga: RunningSaga) -> None:
    await saga.pivot("trip", declared_trip(Trip()))


reports = Service("repair.Reports", barrier=False)


@reports.saga(schedule=Schedule("0 2 * * *", zone="UTC", overlap=False), timeout=HOUR, repair_timeout=48 * HOUR)
async def nightly(saga: RunningSaga, day: date) -> None:
    await saga.call(book(f"day {day.day}"))


locked_trip = Saga("locked_trip", input=Trip, lock_timeout=5 * HOUR, **REPAIR)
locked_trip.lock("room", locked_trip.input.room)
locked_trip.step("car", book(locked_trip.input.car))


@pytest.mark.parametrize(
    ("saga", "cause", "count"), [(charter, "refuse hold 0", SEAT_COUNT), (newsletter, "refuse mail 0", 6)]
)
@rehearsed(agency)
async def test_a_retry_repeats_no_sibling_of_the_failed_step(rehearsal, saga, cause, count):
    """Some siblings reach the coordinator after the rejection, or wait for a slot when the saga stops."""
    done.clear()
    handle, letter = await start_and_stop(rehearsal, saga(), cause)
    await asyncio.sleep(600)

    response = await retry(rehearsal)

    assert response.repeated_steps == [letter.step]
    await assert_clean_commit(handle)
    assert sorted(done) == list(range(count))


@rehearsed(agency)
async def test_a_step_that_was_given_up_stays_so_after_its_outcome_is_renumbered(rehearsal):
    handle, _ = await start_and_stop(rehearsal, outing(), "refuse book room")

    await retry(rehearsal)

    await assert_clean_commit(handle)
    assert "book tent" not in effects()
    assert effects().count("book umbrella") - effects().count("cancel umbrella") == 1


@rehearsed(agency)
async def test_a_cached_run_is_replayed_after_a_rewind(rehearsal):
    handle = await rehearsal.client.start(long_tour(), saga_id="o")
    await asyncio.sleep(60)

    await retry(rehearsal, from_steps=["day_11"])

    await assert_clean_commit(handle)
    assert effects()[11:] == ["book day 11", "cancel day 11", "book day 11"]


@rehearsed(agency)
async def test_an_abort_reaches_a_child_whose_older_sibling_was_repeated(rehearsal):
    """S4: the rewind changes the younger child's share of the limit on descendants."""
    trouble.add("refuse book car")
    handle = await rehearsal.client.start(holiday(), saga_id="o")
    await asyncio.sleep(60)
    trouble.clear()
    await retry(rehearsal)
    await asyncio.sleep(60)

    await handle.abort("the customer has cancelled")

    assert isinstance(await outcome(handle), Compensated)
    assert (await rehearsal.client.get("o~car~2")).state == saga_pb2.Saga.STATE_COMMITTED
    assert sorted(effects()) == ["book car", "book room", "cancel room", "ship the car back"]


@rehearsed(agency)
async def test_a_child_stops_by_itself_and_keeps_the_input_of_its_parent(rehearsal):
    trouble.add("refuse book car")
    handle = await rehearsal.client.start(family(), saga_id="o")
    await asyncio.sleep(60)
    trouble.clear()
    child = await rehearsal.client.get("o~trip")
    assert "retry saga o " in await refusal(retry(rehearsal, saga_id="o~trip", input=child.input))

    await retry(rehearsal, saga_id="o~trip")

    await assert_clean_commit(handle)
    assert effects() == WHOLE_TRIP


@rehearsed()
async def test_a_stopped_saga_keeps_its_lock(rehearsal):
    """S14."""
    await start_and_stop(rehearsal, locked_trip(Trip(car="nowhere")))
    waiter = await rehearsal.client.start(locked_trip(Trip(car="van")), saga_id="waiter")
    await asyncio.sleep(2 * 3_600)
    with pytest.raises(Exception, match="other locks"):
        await rehearsal.retry_saga("o", corrected=locked_trip(Trip(room="suite")))

    await rehearsal.retry_saga("o", corrected=locked_trip(Trip()))

    await assert_clean_commit(waiter)
    assert effects() == ["book car", "book van"]


@on_virtual_time
async def test_the_next_period_of_a_schedule_waits_for_a_stopped_one():
    trouble.add("refuse book day 1")
    async with Rehearsal({"shop": [shop, reports]}, schedules=True) as rehearsal:
        await asyncio.sleep(27 * 3_600)
        trouble.clear()
        assert effects() == []

        await retry(rehearsal, saga_id="nightly-2100-01-01")
        await asyncio.sleep(3_600)

    assert effects() == ["book day 1", "book day 2"]


@rehearsed(agency)
async def test_the_undo_of_an_item_waits_for_a_slot_of_its_fan_out(rehearsal):
    done.clear()
    handle = await rehearsal.client.start(transfers(Route([1, 60])), saga_id="o")
    await asyncio.sleep(5)

    await retry(rehearsal, from_steps=["legs.0"])

    await assert_clean_commit(handle)
    assert done == [1, 60, -1, 1]
