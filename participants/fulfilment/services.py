"""The function steps. The barrier runs each once per key, and skips the undo of a step that never ran."""

from dataclasses import dataclass

from amends import DeadLetterNotice, Guarantee, Rejected, Service, barrier
from fulfilment.database import BlockedRefund, Entry, Ticket, sessions

UNREACHABLE_CITY = "Atlantis"


@dataclass
class Parcel:
    label: str
    city: str
    cents: int


@dataclass
class Order:
    name: str
    parcels: list[Parcel]


SERVICES = payments, carrier, orders, help_desk = [
    Service(f"fulfilment.{name}", barrier=sessions, guarantee=Guarantee.BARRIER)
    for name in ("Payments", "Carrier", "Orders", "HelpDesk")
]


def record(subject: str, account: str, amount: int) -> None:
    with barrier.transaction(sessions) as session:
        if account == "cents" and amount < 0 and session.get(BlockedRefund, subject) is not None:
            raise Rejected("the card's account is frozen", reason="ACCOUNT_FROZEN")
        session.add(Entry(subject=subject, account=account, amount=amount))


@payments.step
def charge(parcel: Parcel) -> None:
    record(parcel.label, "cents", parcel.cents)


@charge.compensate
def undo_charge(parcel: Parcel, _response: None) -> None:
    record(parcel.label, "cents", -parcel.cents)


@payments.step
def refund(parcel: Parcel) -> None:
    """Pay for a parcel that has come back."""
    record(parcel.label, "cents", -parcel.cents)


@carrier.step
def book(parcel: Parcel) -> None:
    if parcel.city == UNREACHABLE_CITY:
        raise Rejected(f"no carrier serves {parcel.city}", reason="NO_ROUTE")
    record(parcel.label, "bookings", 1)


@book.compensate
def cancel(parcel: Parcel, _response: None) -> None:
    record(parcel.label, "bookings", -1)


@carrier.step
def collect(parcel: Parcel) -> None:
    """Fetch a parcel that was delivered."""
    record(parcel.label, "bookings", -1)


@orders.step
def confirm(order: Order) -> None:
    record(order.name, "confirmations", 1)


@help_desk.step
def open_ticket(letter: DeadLetterNotice) -> None:
    text = f"{letter.saga_id}, {letter.direction.lower()} of {letter.step}: {letter.message}"
    with barrier.transaction(sessions) as session:
        session.add(Ticket(dead_letter_id=letter.dead_letter_id, text=text))
