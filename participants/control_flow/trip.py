"""A business trip: a flight, an optional car, and a manager's approval before the payment."""

from dataclasses import dataclass
from datetime import timedelta

from agent_shop.database import sessions
from agent_shop.services import Money, Receipt, charge, record
from amends import Guarantee, Saga, Service, not_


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


agency = Service("control_flow.Agency", barrier=sessions, guarantee=Guarantee.BARRIER)


@agency.step
def book(booking: Booking) -> Receipt:
    return record(booking.kind, 1)


@book.compensate
def cancel(booking: Booking, receipt: Receipt | None) -> None:
    record(booking.kind, -1)


trip = Saga("trip", input=Trip, timeout=timedelta(minutes=5))
trip.step("flight", book(Booking("flights")))
trip.step("car", book(Booking("cars")), after=(), when=trip.input.needs_car)
trip.wait_for("approval", Decision, timeout=timedelta(minutes=3), rejected_if=lambda decision: not_(decision.approved))
trip.pivot("pay", charge(trip.input.price))
