"""The checkout saga: steps on the ORM, an HTTP payment and a sleep."""

from dataclasses import dataclass
from datetime import timedelta

import httpx
from django.conf import settings
from django.db.models import F

import amends.django
from amends import Rejected, Saga, Service, current_step
from amends.http import send
from django_shop.models import Book, Order


@dataclass
class Cart:
    order: str
    title: str
    cents: int
    card: str
    country: str


# The payment steps commit no database write before a request. Nothing would undo one if the API rejected the request.
shop = Service("django_shop.Shop", barrier=amends.django.Database())
payments = Service("django_shop.Payments", barrier=False, ignore_database_writes=True)
api = httpx.Client(base_url=settings.PAYMENT_API, trust_env=False)


@shop.transaction
def reserve(cart: Cart) -> None:
    if not Book.objects.filter(title=cart.title, copies__gt=0).update(copies=F("copies") - 1):
        raise Rejected("no copy is left", reason="SOLD_OUT")
    Order.objects.filter(name=cart.order).update(status="reserved")


@reserve.compensate
def release(cart: Cart, _: None) -> None:
    Book.objects.filter(title=cart.title).update(copies=F("copies") + 1)


@shop.transaction
def cancel_order(cart: Cart) -> None:
    Order.objects.filter(name=cart.order).update(status="cancelled")


@shop.transaction
def confirm(cart: Cart) -> None:
    Order.objects.filter(name=cart.order).update(status="confirmed")
    if cart.country == "Atlantis":
        raise Rejected("no carrier goes there", reason="UNDELIVERABLE")  # This rolls the update back.


@payments.step
def charge(cart: Cart) -> None:
    body = {"order": cart.order, "cents": cart.cents, "card": cart.card}
    send(api, "POST", "/charges", json=body, rejected={402: "CARD_DECLINED"}, sealed={402})


@charge.compensate
def refund(cart: Cart, _: None) -> None:
    send(api, "POST", "/refunds", json={"charge_key": current_step().action_key_uuid})


checkout = Saga("checkout", input=Cart)
checkout.undo_only("order", cancel_order(checkout.input))
checkout.step("reserve", reserve(checkout.input))
checkout.step("charge", charge(checkout.input))
checkout.sleep("cool_off", timedelta(seconds=3))
checkout.pivot("confirm", confirm(checkout.input))
