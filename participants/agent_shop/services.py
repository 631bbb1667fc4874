"""The agent shop's steps. The barrier runs each once per key, and skips the undo of a step that never ran.

Each step takes one payload class, and returns a class or None, because `saga_stage` and `saga_tool` require that.
"""

from dataclasses import dataclass

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from agent_shop.database import INITIAL_STOCK, PRICES_CENTS, Entry, sessions
from amends import Rejected, Service, current_step


@dataclass
class Item:
    sku: str
    quantity: int = 1

    def __post_init__(self) -> None:
        if self.quantity < 1:
            raise ValueError("quantity must be positive")


@dataclass
class Money:
    cents: int


@dataclass
class Address:
    city: str


@dataclass
class Receipt:
    number: int


@dataclass
class Email:
    text: str


SERVICES = inventory, payments, shipping, mail = [
    Service(f"agent_shop.{name}", barrier=sessions) for name in ("Inventory", "Payments", "Shipping", "Mail")
]


def record(session: Session, account: str, amount: int, limit: int | None = None) -> Receipt:
    session.add(entry := Entry(saga_id=current_step().saga_id, account=account, amount=amount))
    total = session.scalars(select(func.sum(Entry.amount)).where(Entry.account == account)).one()
    if limit is not None and total > limit:
        raise Rejected(f"not enough {account} in stock", reason="OUT_OF_STOCK")
    return Receipt(entry.id)


@inventory.step(read_only=True)
def price(item: Item) -> Money:
    """Return the total price of an item."""
    if item.sku not in PRICES_CENTS:
        raise Rejected(f"unknown product {item.sku}", reason="UNKNOWN_PRODUCT")
    return Money(PRICES_CENTS[item.sku] * item.quantity)


@inventory.transaction
def reserve(session: Session, item: Item) -> Receipt:
    """Reserve an item in the warehouse."""
    return record(session, item.sku, item.quantity, limit=INITIAL_STOCK if item.sku in PRICES_CENTS else 0)


@reserve.compensate
def release(session: Session, item: Item) -> None:
    record(session, item.sku, -item.quantity)


@payments.transaction
def charge(session: Session, amount: Money) -> Receipt:
    """Charge the customer's card."""
    return record(session, "cents", amount.cents)


@charge.compensate
def refund(session: Session, amount: Money) -> None:
    record(session, "cents", -amount.cents)


@shipping.transaction
def ship(session: Session, address: Address) -> Receipt:
    """Book a parcel with the carrier."""
    if address.city == "Atlantis":
        raise Rejected(f"no carrier serves {address.city}", reason="UNDELIVERABLE")
    return record(session, "parcels", 1)


@ship.compensate
def cancel_parcel(session: Session) -> None:
    record(session, "parcels", -1)


@mail.transaction
def notify(session: Session, parcel: Receipt) -> None:
    """Queue the confirmation email. It cannot be undone, so it runs last."""
    record(session, "emails", 1)


@mail.transaction
def send_email(session: Session, email: Email) -> None:
    """Queue a message to the customer. It cannot be undone, so it follows the saga's outcome."""
    record(session, "emails", 1)
