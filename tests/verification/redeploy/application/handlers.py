"""The steps. Each one writes what it receives and returns to the journal."""

from datetime import timedelta

import models

from amends import Guarantee, Rejected, Service
from tests.verification.redeploy.journal import received, returned

OPTIONS = {"barrier": False, "guarantee": Guarantee.KEY, "timeout": timedelta(minutes=5)}
stock = Service("shop.Stock", **OPTIONS)
billing = Service("shop.Billing", **OPTIONS)
SERVICES = [stock, billing]


@stock.step
async def reserve_item(item: models.Item) -> models.Hold:
    await received("reserve", item)
    return returned("hold", models.Hold(hold_id="h-7", shelf=4))


@reserve_item.compensate
async def release_item(item: models.Item, hold: models.Hold | None) -> None:
    await received("undo_reserve", item, hold)


@billing.step
async def write_invoice(order: models.Order) -> None:
    await received("invoice", order)


@write_invoice.compensate
async def void_invoice(order: models.Order, response: None) -> None:
    await received("undo_invoice", order)


@billing.step
async def charge_card(charge: models.Charge) -> models.Receipt:
    await received("charge", charge)
    if not charge.granted:
        raise Rejected("not approved")
    return returned("receipt", models.Receipt(receipt_id="r-9"))


@billing.step
async def send_mail(approval: models.Approval) -> None:
    await received("notify", approval)
