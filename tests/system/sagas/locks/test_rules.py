"""Sagas that share a lock take turns (S14). These tests run on virtual time."""

import asyncio
from dataclasses import dataclass, field
from datetime import date, timedelta
from decimal import Decimal
from uuid import UUID

import pytest

from amends import AmendsError, Committed, Compensated, CompensationFailed, DefinitionError, Saga, Service
from amends.testing import Rehearsal
from amends.v1 import saga_pb2
from tests.support.virtual_time import on_virtual_time
from tests.system.sagas.locks.desk import (
    Go,
    Job,
    began,
    desk,
    finish,
    gated,
    locking,
    quick,
    refusing,
    start_holder,
    work,
)

pytestmark = pytest.mark.virtual_time

MINUTE = timedelta(minutes=1)


@dataclass
class Owner:
    name: str


@dataclass
class Booking:
    room: int
    guest: UUID
    day: date
    owner: Owner | None = None
    floor: str = "ground"
    coupon: str | None = None
    price: Decimal = Decimal(0)
    rates: dict[str, int] = field(default_factory=dict)
    is_paid: bool = False


hotel = Service("locks.Hotel", barrier=False)


@hotel.step
async def book(booking: Booking) -> None:
    pass


def with_desk(test):
    """Run an async test on virtual time, and pass it a client and a rehearsal of the desk."""

    async def main(**arguments):
        began.clear()
        async with Rehearsal({"desk": [desk, hotel]}) as rehearsal:
            await test(rehearsal.client, rehearsal, **arguments)

    return on_virtual_time(test, main, supplied_count=2)


@with_desk
async def test_sagas_run_in_the_order_of_their_starts(client, rehearsal):
    holder = await start_holder(client, "a")
    names = ["z", "y", "x", "w"]
    handles = [await client.start(quick, Job(name, ["a"], fails=name == "y"), saga_id=name) for name in names]
    await asyncio.sleep(60)
    assert began == ["holder"]
    await holder.signal("go", Go())
    await handles[-1].wait()
    assert began == ["holder", *names]


@with_desk
async def test_a_waiter_names_the_lock_and_its_holder(client, rehearsal):
    await start_holder(client, "a")
    await client.start(quick, Job("second", ["b", "a"]), saga_id="second")
    await client.start(quick, Job("third", ["b"]), saga_id="third")
    holder, second, third = [await client.get(saga_id) for saga_id in ("holder", "second", "third")]

    assert list(holder.locks) == [saga_pb2.SagaLock(name="account", value="a", holder_saga_id="holder")]
    assert holder.lock_time == holder.create_time
    assert holder.waits_for == ""
    assert [lock.holder_saga_id for lock in second.locks] == ["", "holder"]
    assert second.waits_for == "the lock account 'a', which saga holder has"
    assert not second.HasField("lock_time")
    assert (
        third.waits_for == "the lock account 'b', which saga second gets first; the chain of waits ends at saga holder"
    )


@with_desk
async def test_a_zero_timeout_rolls_back_at_once_and_only_behind_another_saga(client, rehearsal):
    holder = await start_holder(client, "a")
    before = rehearsal.now
    end = await client.run(refusing, Job("second", ["a"]))
    assert rehearsal.now - before < timedelta(seconds=0.1)
    assert end.reason == "LOCK_TIMED_OUT"
    assert dict(end.failure.metadata) == {"lock": "account", "saga_id": "holder"}
    await holder.signal("go", Go())
    await holder.wait()
    for number in range(3):
        assert isinstance(await client.run(refusing, Job(f"next-{number}", ["a"])), Committed)
    assert "second" not in began


@with_desk
async def test_a_timed_out_waiter_names_the_holder_of_that_time(client, rehearsal):
    holder = await start_holder(client, "a")
    await client.start(gated, Job("second", ["a"]), saga_id="second")
    waiter = await client.start(locking("brief", lock_timeout=10 * MINUTE), Job("third", ["a"]))
    before = rehearsal.now
    await holder.signal("go", Go())
    end = await waiter.wait()
    assert end.reason == "LOCK_TIMED_OUT"
    assert end.failure.metadata["saga_id"] == "second"
    assert 9.9 * MINUTE < rehearsal.now - before < 10.1 * MINUTE


@with_desk
async def test_the_timeout_begins_at_the_grant(client, rehearsal):
    holder = await start_holder(client, "a")
    saga = locking("short", waits=True, timeout=MINUTE, lock_timeout=30 * MINUTE)
    waiter = await client.start(saga, Job("waiter", ["a"]))
    await asyncio.sleep(20 * 60)
    await holder.signal("go", Go())
    before = rehearsal.now
    assert (await waiter.wait()).reason == "TIMED_OUT"
    assert began == ["holder", "waiter"]
    assert MINUTE <= rehearsal.now - before < 1.1 * MINUTE


@with_desk
async def test_the_wait_is_as_long_as_the_timeout_by_default(client, rehearsal):
    await start_holder(client, "a")
    before = rehearsal.now
    end = await client.run(locking("short", timeout=5 * MINUTE), Job("waiter", ["a"]))
    assert end.reason == "LOCK_TIMED_OUT"
    assert 5 * MINUTE <= rehearsal.now - before < 5.1 * MINUTE


@with_desk
async def test_a_failed_compensation_keeps_the_lock(client, rehearsal):
    end = await client.run(quick, Job("stuck", ["a"], fails=True), saga_id="stuck")
    assert isinstance(end, CompensationFailed)
    waiter = await client.start(quick, Job("waiter", ["a"]))
    await asyncio.sleep(60)
    (letter,) = (await client.get("stuck")).dead_letters
    assert began == ["stuck"]
    assert letter.lock_waiter_count == 1
    await rehearsal.resolve(letter.dead_letter_id, saga_pb2.RESOLUTION_UNDONE_BY_HAND)
    assert isinstance(await waiter.wait(), Committed)


@with_desk
async def test_a_queue_survives_a_kill(client, rehearsal):
    holder = await start_holder(client, "a")
    handles = [await client.start(quick, Job(name, ["a"])) for name in ("second", "third")]
    rehearsal.kill()
    await asyncio.sleep(60)
    assert began == ["holder"]
    await holder.signal("go", Go())
    await handles[-1].wait()
    assert began == ["holder", "second", "third"]


@with_desk
async def test_a_child_locks_a_response(client, rehearsal):
    """An abort of its parent takes a waiting child out of the queue."""
    parent = Saga("parent", input=Job)
    found = parent.read_only("find", work(parent.input))
    parent.step("locked", quick(found.response), compensation=finish(parent.input))

    holder = await start_holder(client, "a")
    aborted, family = [await client.start(parent, Job(name, ["a"])) for name in ("aborted", "family")]
    await asyncio.sleep(60)
    await aborted.abort("test")
    assert isinstance(await aborted.wait(), Compensated)

    await holder.signal("go", Go())
    assert isinstance(await family.wait(), Committed)
    assert sorted(began) == ["aborted", "family", "family", "holder"]


@with_desk
async def test_a_detached_child_queues_behind_its_parent(client, rehearsal):
    parent = locking("detaching")
    parent.retriable("later", quick.detached(parent.input))
    assert isinstance(await client.run(parent, Job("twice", ["a"])), Committed)
    assert isinstance(await client.run(quick, Job("last", ["a"])), Committed)
    assert began == ["twice", "twice", "last"]


@with_desk
async def test_a_saga_with_locks_cannot_await_a_descendant_with_locks(client, rehearsal):
    middle = Saga("middle", input=Job)
    middle.pivot("child", quick(middle.input))
    for child in (quick, middle):
        parent = Saga("nested", input=Job)
        parent.lock("other")
        parent.pivot("child", child(parent.input))
        with pytest.raises(AmendsError, match="would wait for 'quick' while both have locks"):
            await client.start(parent, Job("nested", ["a"]))


@with_desk
async def test_lists_of_values(client, rehearsal):
    hundred = [str(number) for number in range(100)]
    for accounts in ([], ["a", "a"], hundred):
        assert isinstance(await client.run(quick, Job("fine", accounts)), Committed)
    with pytest.raises(AmendsError, match=r"locks input\.accounts, so it must not be unset or empty"):
        await client.start(quick, Job("empty", [""]))
    with pytest.raises(AmendsError, match="more than 100 locks"):
        await client.start(quick, Job("many", [*hundred, "one more"]))


def booking_saga(choose):
    saga = Saga("booking", input=Booking)
    saga.lock("room", *choose(saga.input))
    saga.pivot("book", book(saga.input))
    return saga


GUEST = UUID("0e9f7a1c-5b7e-4a57-9a39-0f4f0a2b6c11")
BOOKING = Booking(room=0, guest=GUEST, day=date(2027, 1, 2), owner=Owner("ada"))


@with_desk
async def test_each_kind_of_value_is_locked_as_text(client, rehearsal):
    saga = booking_saga(lambda booking: [booking.room, booking.guest, booking.day, booking.owner.name, booking.floor])
    await client.run(saga, BOOKING, saga_id="booking")
    values = [lock.value for lock in (await client.get("booking")).locks]
    assert values == ["0", str(GUEST), "2027-01-02", "ada", "ground"]


@with_desk
async def test_none_fails_the_start(client, rehearsal):
    with pytest.raises(AmendsError, match=r"locks input\.coupon, so it must not be unset"):
        await client.start(booking_saga(lambda booking: [booking.coupon]), BOOKING)
    with pytest.raises(AmendsError, match=r"locks input\.owner\.name, so it must not be unset"):
        await client.start(booking_saga(lambda booking: [booking.owner.name]), Booking(1, GUEST, BOOKING.day))


@with_desk
async def test_a_decimal_is_no_lock_value(client, rehearsal):
    with pytest.raises(AmendsError, match="would be two locks"):
        await client.start(booking_saga(lambda booking: [booking.price]), BOOKING)


@pytest.mark.parametrize(
    ("choose", "error"),
    [
        (lambda booking: ["A7"], "needs fields of this saga's input"),
        (lambda booking: [booking], "needs fields of this saga's input"),
        (lambda booking: [[booking.room, booking.floor]], "each as one argument"),
        (lambda booking: [quick.input.name], "needs fields of this saga's input"),
        (lambda booking: [booking.owner], "use a string, an integer or a list"),
        (lambda booking: [booking.rates], "use a string, an integer or a list"),
        (lambda booking: [booking.is_paid], "use a string, an integer or a list"),
    ],
)
def test_the_builder_refuses_other_values(choose, error):
    with pytest.raises(DefinitionError, match=error):
        booking_saga(choose)


def test_the_builder_refuses_a_late_lock_and_a_timeout_without_a_lock():
    saga = Saga("late", input=Job, lock_timeout=MINUTE)
    saga.pivot("finish", finish(saga.input))
    with pytest.raises(DefinitionError, match="add it before the first step"):
        saga.lock("account", saga.input.name)
    with pytest.raises(DefinitionError, match="has a lock_timeout but no lock"):
        saga.definition()
