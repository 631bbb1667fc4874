"""The saga, and the values that this release sends to it."""

from datetime import timedelta

import handlers
import models

from amends import Retry, Saga

SERVICES = handlers.SERVICES
SOON = Retry(
    initial_delay=timedelta(seconds=0.3),
    maximum_delay=timedelta(seconds=1),
    maximum_refusal_count=3,
    total_timeout=timedelta(minutes=30),
)
RETRIES = {"retry": SOON, "compensation_retry": SOON}

sale = Saga("sale", input=models.Order, output=models.Receipt)
held = sale.step("hold", handlers.reserve_item(models.Item(sku=sale.input.sku)), **RETRIES)
sale.step("bill", handlers.write_invoice(sale.input), **RETRIES)
answer = sale.wait_for("approval", models.Approval, timeout=timedelta(minutes=30))
request = models.Charge(cents=sale.input.cents, granted=answer.response.granted, hold_id=held.response.hold_id)
paid = sale.pivot("pay", handlers.charge_card(request), retry=SOON)
sale.retriable("mail", handlers.send_mail(answer.response), retry=SOON)
sale.output(models.Receipt)(receipt_id=paid.response.receipt_id)

CALLS = {"reserve": models.Item, "invoice": models.Order, "charge": models.Charge, "notify": models.Approval}
"""For the oracle: the handlers that the saga calls, in order, and their request classes."""


def new_order(*, uses_defaults):
    common = {"reference": models.Reference("ORD-17"), "sku": "tea", "cents": 500}
    if uses_defaults:
        return models.Order(**common, address=models.Address(city="Oslo"), payment=models.Card("t-1"))
    address = models.Address(city="Kobe", floor=3)
    return models.Order(**common, address=address, payment=models.Voucher("v"), speed=models.Speed.EXPRESS, note="gift")


def new_approval(*, granted):
    return models.Approval(approver="desk", granted=granted)


async def send(client, saga_id, approval):
    """The webhook."""
    await client.signal(saga_id, answer, approval)
