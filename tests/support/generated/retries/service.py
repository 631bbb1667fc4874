"""The trips, and the service behind their steps. Each effect records the value and the ticket that it was made for."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta
from itertools import product
from typing import NamedTuple

from sqlalchemy.orm import Session

from amends import Rejected, Retry, RunningSaga, Saga, Service, Signal, TryLater, current_step

BOOKINGS = ("room", "car", "boat")
STEPS = (*BOOKINGS, "pay", "ship")
WRONG = "wrong"
"""A value that is rejected until the input is corrected."""
DECLINED = "DECLINED"
TIMEOUT = timedelta(hours=1)
BRIEF_REPAIR = timedelta(seconds=4)
RETRY = Retry(maximum_attempts=2)


@dataclass
class Item:
    """`flaw` is "refusal" or "bug", which last until an operator's cure, or "decline", which is final."""

    value: str = "first"
    flaw: str = ""


@dataclass
class Trip:
    room: Item
    car: Item
    boat: Item
    pay: Item


@dataclass
class Booking:
    ticket: str


@dataclass
class Approval:
    approver: str = "manager"


APPROVAL = Signal("approval", Approval)


class Shape(NamedTuple):
    """`is_brief` means that the repair timeout may end before an operator acts."""

    is_function: bool
    is_parallel: bool
    is_brief: bool

    @property
    def name(self):
        return "_".join(["trip", *(field for field, is_set in self._asdict().items() if is_set)])

    def source_of(self, step):
        """Return the step whose ticket is in this step's request."""
        return {"car": "room", "boat": "room" if self.is_parallel else "car", "pay": "boat", "ship": "pay"}.get(step)


SHAPES = [Shape(*options) for options in product((False, True), repeat=3)]


class Agency:
    """The service, and a saga for each of `SHAPES`."""

    def __init__(self, database):
        self.database = database
        self.service = Service("generated.Agency", barrier=database.sessions)

        @self.service.transaction
        def book(session: Session, item: Item, source: str) -> Booking:
            return self._do(session, item, source)

        @book.compensate
        def cancel(session: Session, response: Booking | None) -> None:
            with self._account(session) as account:
                account.add("undo", response.ticket if response else "")

        @self.service.transaction
        def settle(session: Session, item: Item, source: str) -> Booking:
            return self._do(session, item, source)

        self._book = book
        self._settle = settle
        self.sagas = {shape: self._function(shape) if shape.is_function else self._declared(shape) for shape in SHAPES}

    def _account(self, session):
        step = current_step()
        return self.database.account(step.saga_id, step.step, session.connection())

    def _do(self, session, item, source):
        if (current_step().step, current_step().attempt) == ("ship", 1):  # This gives a late rewind time to arrive.
            raise TryLater("as scripted", retry_after=timedelta(seconds=0.5))
        with self._account(session) as account:
            flaw = "" if account.rows("cure") else item.flaw
            if flaw == "bug":
                raise KeyError(item.value)
            if flaw or item.value == WRONG:
                raise Rejected("as scripted", reason=DECLINED if flaw == "decline" else "LIMIT")
            return Booking(account.do(f"{item.value} {source}"))

    def _declared(self, shape):
        saga = Saga(shape.name, input=Trip, **_options_of(shape))
        trip = saga.input

        room = saga.step("room", self._book(trip.room, ""), retry=RETRY)
        car = saga.step("car", self._book(trip.car, room.response.ticket), retry=RETRY)
        source = room if shape.is_parallel else car
        boat = saga.step("boat", self._book(trip.boat, source.response.ticket), retry=RETRY, after=[source])
        saga.wait_for(APPROVAL.name, Approval)
        pay = saga.pivot("pay", self._settle(trip.pay, boat.response.ticket))
        saga.retriable("ship", self._settle(Item(), pay.response.ticket))
        return saga

    def _function(self, shape):
        def book(saga, name, item, source):
            return saga.call(name, self._book(item, source), retry=RETRY)

        async def run(saga: RunningSaga, trip: Trip) -> None:
            room = await book(saga, "room", trip.room, "")
            if shape.is_parallel:
                calls = book(saga, "car", trip.car, room.ticket), book(saga, "boat", trip.boat, room.ticket)
                _, boat = await asyncio.gather(*calls)
            else:
                car = await book(saga, "car", trip.car, room.ticket)
                boat = await book(saga, "boat", trip.boat, car.ticket)

            await saga.receive(APPROVAL)
            paid = await saga.pivot("pay", self._settle(trip.pay, boat.ticket))
            await saga.call("ship", self._settle(Item(), paid.ticket))

        run.__name__ = shape.name
        return self.service.saga(signals=[APPROVAL], **_options_of(shape))(run)


def _options_of(shape):
    repair_timeout = BRIEF_REPAIR if shape.is_brief else TIMEOUT
    return {"timeout": TIMEOUT, "repair_timeout": repair_timeout, "final_reasons": [DECLINED]}
