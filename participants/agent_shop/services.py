"""The agent shop's function steps. The barrier runs each once per key, and skips the undo of a step that never ran."""

from dataclasses import dataclass

from sqlalchemy import func, select

from agent_shop.database import INITIAL_STOCK, PRICES_CENTS, Entry, sessions
from amends import Guarantee, Rejected, Service, barrier, current_step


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
    Service(f"agent_shop.{name}", barrier=sessions, guarantee=Guarantee.BARRIER)
    for name in ("Inventory", "Payments", "Shipping", "Mail")
]


def record(account: str, amount: int, limit: int | None = None) -> Receipt:
    with barrier.transaction(sessions) as session:
        session.add(entry := Entry(saga_id=current_step().saga_id, account=account, amount=amount))
        total = session.scalars(select(func.sum(Entry.amount)).where(Entry.account == account)).one()
        if limit is not None and total > limit:
            raise Rejected(f"not enough {account} in stock", reason="OUT_OF_STOCK")
        return Receipt(entry.id)


@inventory.step
def price(item: Item) -> Money:
    """Return the total price of an item."""
    if item.sku not in PRICES_CENTS:
        raise Rejected(f"unknown product {item.sku}", reason="UNKNOWN_PRODUCT")
    return Money(PRICES_CENTS[item.sku] * item.quantity)


@inventory.step
def reserve(item: Item) -> Receipt:
    """Reserve an item in the warehouse."""
    return record(item.sku, item.quantity, limit=INITIAL_STOCK if item.sku in PRICES_CENTS else 0)


@reserve.compensate
def release(item: Item, receipt: Receipt | None) -> None:
    record(item.sku, -item.quantity)


@payments.step
def charge(amount: Money) -> Receipt:
    """Charge the customer's card."""
    return record("cents", amount.cents)


@charge.compensate
def refund(amount: Money, receipt: Receipt | None) -> None:
    record("cents", -amount.cents)


@shipping.step
def ship(address: Address) -> Receipt:
    """Book a parcel with the carrier."""
    if address.city == "Atlantis":
        raise Rejected(f"no carrier serves {address.city}", reason="UNDELIVERABLE")
    return record("parcels", 1)


@ship.compensate
def cancel_parcel(address: Address, receipt: Receipt | None) -> None:
    record("parcels", -1)


@ship.lookup
def find_parcel(address: Address) -> Receipt:
    return barrier.lookup(sessions, Receipt)


@mail.step
def notify(parcel: Receipt) -> None:
    """Queue the confirmation email. It cannot be undone, so it runs last."""
    record("emails", 1)


@mail.step
def send_email(email: Email) -> None:
    """Queue a message to the customer. It cannot be undone, so it follows the saga's outcome."""
    record("emails", 1)
