"""A cart checkout: one reservation per item, a computed total, and an email that may fail."""

from dataclasses import dataclass
from datetime import timedelta

from sqlalchemy.orm import Session

from agent_shop.database import PRICES_CENTS, sessions
from agent_shop.services import Item, Money, Receipt, charge, record, reserve
from amends import Rejected, Saga, Service, nested


@dataclass
class Cart:
    items: list[Item]
    email: str


@dataclass
class Summary:
    cents: int
    reservations: list[Receipt]


@dataclass
class Recipient:
    address: str


@dataclass
class Email:
    to: list[Recipient]
    summary: Summary


orders = Service("control_flow.Orders", barrier=sessions)


@orders.transaction
def reject_order(cart: Cart, session: Session) -> None:
    record(session, "rejected orders", 1)


@orders.step(read_only=True)
def add_up(cart: Cart) -> Money:
    return Money(sum(PRICES_CENTS[item.sku] * item.quantity for item in cart.items))


@orders.transaction
def send_email(email: Email, session: Session) -> None:
    for recipient in email.to:
        if recipient.address.endswith(".invalid"):
            raise Rejected(f"{recipient.address} does not exist", reason="BOUNCED")
    record(session, "emails", 1)


# `Item` validates its quantity, so `orders` builds a cart that arrives as JSON.
checkout = Saga("checkout", input=Cart, built_by=orders, timeout=timedelta(minutes=2))
checkout.undo_only("order", reject_order(checkout.input))  # The shop saves the order before it starts the saga.
reservations = checkout.for_each("reserve", checkout.input.items, reserve, concurrency=4)
total = checkout.read_only("total", add_up(checkout.input))
checkout.pivot("charge", charge(total.response))
summary = nested(Summary)(cents=total.response.cents, reservations=reservations.responses)
recipient = nested(Recipient)(address=checkout.input.email)
checkout.retriable("email", send_email.bind(Email)(to=[recipient], summary=summary), best_effort=True)
