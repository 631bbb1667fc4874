"""Parents, handlers and sleeps from data, through the typed client on virtual time."""

import asyncio
import logging
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone

import pytest

from amends import (
    Committed,
    Compensated,
    CompensationFailed,
    DeadLetterNotice,
    DefinitionError,
    InvalidDefinitionError,
    InvalidRequestError,
    OffsetDatetime,
    OnUnknown,
    Retry,
    Saga,
    SagaNotFoundError,
    Service,
    WaitTimeoutError,
    is_one_of,
)
from amends._definition.saga import timeout_of
from amends.testing import OperatorRequiredError, Rehearsal
from amends.v1 import dead_letter_notice_pb2
from tests.support.client.rehearsed import Travel
from tests.support.client.travel import Mail
from tests.support.virtual_time import on_virtual_time
from tests.system.sagas.children.depot import (
    MINUTE,
    OSLO,
    TWO_PARCELS,
    Delivery,
    Depot,
    Order,
    Parcel,
    Shipped,
    delivered,
    notice,
    order,
    parcel_return,
    ship,
    shipment,
)

pytestmark = pytest.mark.virtual_time

DAY = timedelta(days=1)


def with_depot(test):
    """Run an async test on virtual time, and pass it a rehearsal and a new `Depot`."""

    async def main(**arguments):
        depot = Depot()
        depot.mails = []
        async with Rehearsal({**depot.participants(), "others": [Travel(depot.mails), desk]}) as rehearsal:
            await test(rehearsal, depot, **arguments)

    return on_virtual_time(test, main, supplied_count=2)


@with_depot
async def test_a_parent_reads_the_output_of_its_child(rehearsal, depot):
    parent = Saga("parent", input=Order, output=Shipped)
    first = parent.pivot("first", shipment(parent.input.first))
    parent.retriable("skipped", notice(OSLO), when=is_one_of(first.response.city, "Rome"))
    parent.output(Shipped)(city=first.response.city, tracking=first.response.tracking)

    handle = await rehearsal.client.start(parent, TWO_PARCELS, saga_id="p")
    child = await handle.child(first)
    await child.signal(delivered, Delivery())

    assert (
        await handle.result() == await child.result() == await handle.step_response(first) == Shipped("Oslo", "to-Oslo")
    )

    saga = await handle.get()
    assert saga.intents[0].child_saga_id == "p~first"
    assert (await child.get()).parent_saga_id == "p"
    assert saga.deadline_time.ToDatetime() - saga.create_time.ToDatetime() == timeout_of(parent) == 70 * MINUTE
    assert depot.counts == {"booked Oslo": 1}
    with pytest.raises(SagaNotFoundError, match="has ended without the child of step 'skipped'"):
        await handle.child("skipped")


@with_depot
async def test_the_default_timeout_allows_for_children_that_run_in_rounds(rehearsal, depot):
    leg = Saga("leg", input=Parcel)
    parent = Saga("parent", input=Order)
    leg.sleep("travel", 50 * MINUTE)
    leg.retriable("tell", Depot.tell(leg.input))
    parent.for_each("legs", parent.input.parcels, leg, kind="retriable", concurrency=1)
    handle = await rehearsal.client.start(parent, Order(OSLO, [OSLO] * 3))
    assert isinstance(await handle.wait(), Committed)
    saga = await handle.get()
    assert saga.deadline_time.ToDatetime() - saga.create_time.ToDatetime() == timeout_of(parent) == 1_001 * 60 * MINUTE


@with_depot
async def test_a_read_only_step_cannot_have_a_child_that_writes(rehearsal, depot):
    """The parent could end compensated while the child's effects remain."""
    parent = Saga("parent", input=Parcel)
    parent.read_only("notice", notice(parent.input))
    with pytest.raises(InvalidDefinitionError, match="no rollback would undo step 'tell' of its child saga"):
        await rehearsal.run(parent, OSLO)


@with_depot
async def test_a_saga_undoes_the_child_that_committed(rehearsal, depot):
    handle = await rehearsal.client.start(order, TWO_PARCELS, saga_id="o")
    first = await handle.child(ship, 0)
    second = await rehearsal.client.handle("order", "o").child("ship.1")
    await first.signal(delivered, Delivery())
    await first.wait()
    rehearsal.kill()
    await second.signal(delivered, Delivery(accepted=False))
    assert (await handle.wait()).reason == "SIGNAL_REJECTED"
    assert isinstance(await (await handle.child(ship, 0, compensation=True)).wait(), Committed)
    assert depot.counts == {"booked Oslo": 0, "booked Rome": 0}


@with_depot
async def test_child_names_its_mistakes(rehearsal, depot):
    handle = await rehearsal.client.start(order, TWO_PARCELS)
    with pytest.raises(DefinitionError, match="pass an item's position"):
        await handle.child(ship)
    with pytest.raises(DefinitionError, match="has no step 'shop'; its steps are ship"):
        await handle.child("shop")
    with pytest.raises(DefinitionError, match="the action of step 'book' is not a saga"):
        await (await handle.child(ship, 0)).child("book")
    with pytest.raises(WaitTimeoutError, match=r"has not started the child of step 'ship\.2'"):
        await handle.child(ship, 2, timeout=MINUTE)


@with_depot
async def test_a_detached_child_outlives_its_parent(rehearsal, depot):
    parent = Saga("parent", input=Parcel)
    parent.retriable("notice", notice.detached(parent.input))
    assert isinstance(await rehearsal.run(parent, OSLO, saga_id="p"), Committed)
    assert not depot.counts
    await rehearsal.settled("p~notice")
    assert depot.counts == {"told Oslo": 1}


@with_depot
async def test_a_saga_undoes_an_undo_only_step_and_follows_a_rollback(rehearsal, depot):
    parent = Saga("parent", input=Parcel)
    parent.undo_only("earlier", parcel_return(Shipped("Rome", "t")))
    parent.pivot("ship", shipment(parent.input))
    parent.on_compensated("notice", notice(parent.input))
    assert (await rehearsal.run(parent, Parcel("Atlantis"))).reason == "NO_ROUTE"
    assert depot.counts == {"booked Rome": -1, "told Atlantis": 1}


def offline_booking(on_unknown=None):
    parent = Saga("parent", input=Parcel)
    undo = parcel_return(Shipped("Offline", "t"))
    once = Retry(maximum_attempts=1)
    parent.step("book", Depot.book(parent.input), compensation=undo, retry=once, on_unknown=on_unknown)
    return parent


@with_depot
async def test_a_saga_does_not_undo_a_method_whose_outcome_is_unknown(rehearsal, depot):
    handle = await rehearsal.client.start(offline_booking(), Parcel("Offline"))
    with pytest.raises(WaitTimeoutError, match="OUTCOME_UNKNOWN"):
        await handle.wait(10 * MINUTE)
    assert isinstance(await handle.wait(), CompensationFailed)  # The saga's timeout does not start the child either.
    assert [each.child_saga_id for each in (await handle.get()).intents] == [""]
    assert not depot.counts


@with_depot
async def test_a_saga_undoes_an_unknown_outcome_if_the_step_asks_for_it(rehearsal, depot):
    end = await rehearsal.run(offline_booking(OnUnknown.COMPENSATE), Parcel("Offline"))
    assert type(end) is Compensated
    assert end.unproven
    assert depot.counts == {"booked Offline": -1}


@with_depot
async def test_a_parent_waits_for_the_operator_of_its_child_and_says_why(rehearsal, depot, caplog):
    caplog.set_level(logging.WARNING, "amends.client")
    depot.is_frozen = True
    handle = await rehearsal.client.start(order, Order(OSLO, [OSLO]), saga_id="o")
    await (await handle.child(ship, 0)).signal(delivered, Delivery(accepted=False))

    why = r"step 'ship\.0' waits: child saga o~ship\.0 needs an operator: dead letter o~ship\.0/book/compensation/1"
    with pytest.raises(OperatorRequiredError, match=why):
        await rehearsal.settled("o")
    (letter,) = depot.letters.values()
    with pytest.raises(WaitTimeoutError, match=why):
        await handle.wait(MINUTE)

    assert letter.saga_id == "o~ship.0"
    assert letter.step == "book"
    assert letter.direction == "COMPENSATION"
    assert letter.reason == "REFUSED"
    assert letter.error_reason == "FROZEN"
    assert letter.definition_name == "shipment"
    assert "the depot is frozen" in letter.message

    depot.is_frozen = False
    await rehearsal.retry(letter.dead_letter_id)
    assert isinstance(await handle.wait(), Compensated)
    assert len(depot.letters) == 1

    assert "saga 'o' is blocked; step 'ship.0' waits" in caplog.text


@with_depot
async def test_a_grpc_method_is_a_handler(rehearsal, depot):
    saga = Saga("stuck", input=Parcel)
    saga.retriable("book", Depot.book(saga.input), retry=Retry(maximum_refusal_count=1))
    saga.on_dead_letter(lambda letter: Mail(email="ops", template=letter.error_reason))
    with pytest.raises(OperatorRequiredError):
        await rehearsal.run(saga, Parcel("Atlantis"))
    assert depot.mails == ["mail ops NO_ROUTE"]


desk = Service("children.Desk", barrier=False)
tickets = []


@dataclass
class Ticket:
    saga_id: str
    error_reason: str
    queue: str = "ops"


@desk.step
async def take_message(letter: dead_letter_notice_pb2.DeadLetterNotice) -> None:
    tickets.append((letter.saga_id, letter.error_reason))


@desk.step
async def take_ticket(ticket: Ticket) -> None:
    tickets.append(ticket)


@desk.step
async def send_notice(parcel: Parcel) -> None:
    notice(parcel)


@with_depot
async def test_a_step_that_calls_a_saga_is_told_that_nothing_started(rehearsal, depot):
    saga = Saga("mistaken", input=Parcel)
    saga.read_only("send", send_notice(saga.input))
    assert "calling saga:notice starts nothing" in (await rehearsal.run(saga, OSLO)).failure.message


@with_depot
async def test_any_request_class_is_filled_by_name(rehearsal, depot):
    tickets.clear()
    for handler in (take_message, take_ticket):
        saga = Saga("stuck", input=Parcel)
        saga.retriable("book", Depot.book(saga.input), retry=Retry(maximum_refusal_count=1))
        saga.on_dead_letter(handler)
        with pytest.raises(OperatorRequiredError):
            await rehearsal.run(saga, Parcel("Atlantis"), saga_id=handler.name)
    assert tickets == [("take_message", "NO_ROUTE"), Ticket("take_ticket", "NO_ROUTE")]


@with_depot
async def test_a_notice_may_have_empty_fields(rehearsal, depot):
    saga = Saga("late", input=Parcel)
    saga.pivot("book", Depot.book(saga.input))
    saga.wait_for("delivered", Delivery, timeout=50 * MINUTE, best_effort=True)
    saga.wait_for("signed", Delivery, timeout=50 * MINUTE, best_effort=True)
    saga.on_dead_letter(Depot.page)
    await rehearsal.run(saga, OSLO, saga_id="s")
    (letter,) = depot.letters.values()
    assert letter == DeadLetterNotice("s", "", "TIMED_OUT", letter.message, letter.dead_letter_id, "late")


@with_depot
async def test_a_client_driven_saga_calls_its_handler(rehearsal, depot):
    depot.is_frozen = True
    client = rehearsal.client

    options = {"idle_timeout": DAY, "saga_timeout": 366 * DAY, "create": True}
    for block in (
        client.open("a", on_dead_letter=Depot.page),
        client.attach("b", on_dead_letter=Depot.page, **options),
    ):
        async with block as saga:
            await saga.call("book", Depot.book(OSLO))
            assert isinstance(await saga.abort(), CompensationFailed)
        await rehearsal.settled(saga.saga_id)

    assert [letter.saga_id for letter in depot.letters.values()] == ["a", "b"]


@dataclass
class Reminder:
    due: datetime
    pause: timedelta


reminder = Saga("reminder", input=Reminder, timeout=366 * DAY)
reminder.sleep("until_due", until=reminder.input.due)
reminder.sleep("pause", reminder.input.pause)
reminder.pivot("tell", Depot.tell(OSLO))


@with_depot
async def test_sleeps_read_their_times_from_the_input(rehearsal, depot):
    for due, pause, days in ((40 * DAY, 2 * DAY, 42), (-DAY, -DAY, 0)):
        began = rehearsal.now
        assert isinstance(await rehearsal.run(reminder, Reminder(began + due, pause)), Committed)
        assert timedelta() <= rehearsal.now - began - days * DAY < MINUTE
    with pytest.raises(InvalidRequestError, match="until_due"):
        await rehearsal.client.start(reminder, Reminder(datetime(2200, 1, 1, tzinfo=UTC), DAY))


@with_depot
async def test_a_fixed_sleep_may_last_most_of_a_year(rehearsal, depot):
    saga = Saga("renewal", input=Parcel, timeout=366 * DAY)
    saga.sleep("year", 365 * DAY)
    saga.pivot("tell", Depot.tell(saga.input))
    handle = await rehearsal.client.start(saga, OSLO)
    await asyncio.sleep((364 * DAY).total_seconds())
    assert not depot.counts
    assert isinstance(await handle.wait(), Committed)


@desk.step
async def subscribe(reminder: Reminder) -> Reminder:
    return reminder


@with_depot
async def test_a_sleep_from_data_postpones_the_default_timeout_after_the_pivot(rehearsal, depot):
    saga = Saga("subscription", input=Reminder)
    paid = saga.pivot("pay", subscribe(saga.input))
    saga.sleep("period", until=paid.response.due)
    saga.sleep("grace", saga.input.pause)
    saga.retriable("tell", Depot.tell(OSLO))
    began = rehearsal.now

    handle = await rehearsal.client.start(saga, Reminder(began + 30 * DAY, 2 * DAY))
    await asyncio.sleep(DAY.total_seconds())
    rehearsal.kill()

    assert not (await rehearsal.settled(handle.saga_id)).dead_letters
    assert depot.counts == {"told Oslo": 1}
    assert (rehearsal.now - began).days == 32

    with pytest.raises(InvalidRequestError, match="grace would sleep beyond the limit of 400 days"):
        await rehearsal.client.start(saga, Reminder(began, 401 * DAY))


@dataclass
class Meeting:
    title: str
    begin: OffsetDatetime


@with_depot
async def test_a_sleep_ends_at_an_offset_datetime(rehearsal, depot):
    saga = Saga("meeting", input=Meeting, timeout=3 * DAY)
    began = rehearsal.now
    with pytest.raises(DefinitionError, match="of type str,"):
        saga.sleep("wrong", until=saga.input.title)
    with pytest.raises(DefinitionError, match="needs a field that is a timedelta"):
        saga.sleep("wrong", saga.input.begin)
    saga.sleep("until_begin", until=saga.input.begin)
    saga.pivot("tell", Depot.tell(OSLO))
    await rehearsal.run(saga, Meeting("review", (began + DAY).astimezone(timezone(timedelta(hours=-8)))))
    assert depot.counts == {"told Oslo": 1}
    assert timedelta() <= rehearsal.now - began - DAY < MINUTE


@pytest.mark.parametrize("year", [2030, 2100])
def test_a_rehearsal_says_why_it_skipped_a_sleep(caplog, year):
    @with_depot
    async def scenario(rehearsal, depot):
        await rehearsal.run(reminder, Reminder(datetime(year, 1, 1, 0, 1, tzinfo=UTC), MINUTE))

    scenario()  # A rehearsal logs this warning when it closes.

    warnings = [each.getMessage() for each in caplog.records if each.name == "amends.testing"]
    assert len(warnings) == (year < 2100)
    for warning in warnings:
        assert warning.startswith(
            "step 'until_due' of saga 'reminder' did not sleep, because its time is before 1 January"
        )
