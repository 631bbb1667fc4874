"""A business trip: a flight, an optional car, and a manager's approval before the payment."""

from dataclasses import dataclass
from datetime import timedelta

from sqlalchemy.orm import Session

from agent_shop.database import sessions
from agent_shop.services import Money, Receipt, charge, record
from amends import Saga, Service, not_


@dataclass
class Trip:
    price: Money
    needs_car: bool = False


@dataclass
class Booking:
    kind: str


@dataclass
class Decision:
    approved: bool


agency = Service("control_flow.Agency", barrier=sessions)


@agency.transaction
def book(booking: Booking, session: Session) -> Receipt:
    return record(session, booking.kind, 1)


@book.compensate
def cancel(booking: Booking, receipt: Receipt | None, session: Session) -> None:
    record(session, booking.kind, -1)


trip = Saga("trip", input=Trip, timeout=timedelta(minutes=5))
trip.step("flight", book.bind(Booking)(kind="flights"))
trip.step("car", book.bind(Booking)(kind="cars"), after=(), when=trip.input.needs_car)
trip.wait_for("approval", Decision, timeout=timedelta(minutes=3), rejected_if=lambda decision: not_(decision.approved))
trip.pivot("pay", charge(trip.input.price))
