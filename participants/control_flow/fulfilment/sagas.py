"""An order runs one shipment per parcel. If it rolls back, a return undoes each shipment that has committed."""

from dataclasses import dataclass
from datetime import timedelta

from amends import Retry, Saga, not_
from control_flow.fulfilment.services import Order, Parcel, book, charge, collect, confirm, open_ticket, refund


@dataclass
class Delivery:
    accepted: bool


shipment = Saga("shipment", input=Parcel, timeout=timedelta(days=14))
shipment.step("charge", charge(shipment.input), compensation_retry=Retry(maximum_refusal_count=2))
shipment.step("book", book(shipment.input))
delivered = shipment.wait_for("delivered", Delivery, rejected_if=lambda delivery: not_(delivery.accepted))

parcel_return = Saga("return", input=Parcel)
parcel_return.retriable("collect", collect(parcel_return.input))
parcel_return.retriable("refund", refund(parcel_return.input))

order = Saga("order", input=Order)
ship = order.for_each("ship", order.input.parcels, shipment, compensation=parcel_return)
order.pivot("confirm", confirm(order.input))

for each in (shipment, parcel_return, order):
    each.on_dead_letter(open_ticket)
