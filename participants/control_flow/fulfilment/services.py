"""The steps. The barrier runs each once per key, and skips the undo of a step that never ran."""

from dataclasses import dataclass

from sqlalchemy.orm import Session

from amends import DeadLetterNotice, Rejected, Service
from control_flow.fulfilment.database import BlockedRefund, Entry, Ticket, sessions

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
    Service(f"fulfilment.{name}", barrier=sessions) for name in ("Payments", "Carrier", "Orders", "HelpDesk")
]


def record(session: Session, subject: str, account: str, amount: int) -> None:
    if account == "cents" and amount < 0 and session.get(BlockedRefund, subject) is not None:
        raise Rejected("the card's account is frozen", reason="ACCOUNT_FROZEN")
    session.add(Entry(subject=subject, account=account, amount=amount))


@payments.transaction
def charge(parcel: Parcel, session: Session) -> None:
    record(session, parcel.label, "cents", parcel.cents)


@charge.compensate
def undo_charge(parcel: Parcel, _response: None, session: Session) -> None:
    record(session, parcel.label, "cents", -parcel.cents)


@payments.transaction
def refund(parcel: Parcel, session: Session) -> None:
    """Pay for a parcel that has come back."""
    record(session, parcel.label, "cents", -parcel.cents)


@carrier.transaction
def book(parcel: Parcel, session: Session) -> None:
    if parcel.city == UNREACHABLE_CITY:
        raise Rejected(f"no carrier serves {parcel.city}", reason="NO_ROUTE")
    record(session, parcel.label, "bookings", 1)


@book.compensate
def cancel(parcel: Parcel, _response: None, session: Session) -> None:
    record(session, parcel.label, "bookings", -1)


@carrier.transaction
def collect(parcel: Parcel, session: Session) -> None:
    """Fetch a parcel that was delivered."""
    record(session, parcel.label, "bookings", -1)


@orders.transaction
def confirm(order: Order, session: Session) -> None:
    record(session, order.name, "confirmations", 1)


@help_desk.transaction
def open_ticket(letter: DeadLetterNotice, session: Session) -> None:
    text = f"{letter.saga_id}, {letter.direction.lower()} of {letter.step}: {letter.message}"
    session.add(Ticket(dead_letter_id=letter.dead_letter_id, text=text))
