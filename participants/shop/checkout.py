"""An order as a saga function, which calls the shop's five gRPC services. To serve it, add `sales` to a server."""

from datetime import timedelta

from amends import RunningSaga, Service
from shop.orders.v1.orders_pb2 import OrderPlaced, PlaceOrder
from shop.saga import Authorize, Capture, CreateOrder, Reserve, Send, Ship, Void

sales = Service("shop.Sales")


@sales.saga(timeout=timedelta(minutes=5))
async def checkout(saga: RunningSaga, wanted: PlaceOrder) -> OrderPlaced:
    """Place an order. To cancel it before it ships, a client aborts the saga."""
    # The protos name the compensations. Each gets the id that its action returned, even if that reply was lost.
    order = await saga.call(
        CreateOrder(customer_id=wanted.customer_id, sku=wanted.sku, quantity=wanted.quantity, total=wanted.total)
    )
    reservation = await saga.call(Reserve(sku=wanted.sku, quantity=wanted.quantity))
    authorization = await saga.call(
        Authorize(customer_id=wanted.customer_id, amount=wanted.total),
        compensation=Void(reason="order failed"),
        by_key=True,  # Void also finds an authorisation whose id the payments service never stored.
    )

    shipment = await saga.pivot(
        Ship(order_id=order.order_id, reservation_id=reservation.reservation_id, country=wanted.country)
    )

    charge = await saga.retriable(Capture(authorization_id=authorization.authorization_id))
    await saga.retriable(Send(email=wanted.email, template="shipped", order_id=order.order_id))
    return OrderPlaced(order_id=order.order_id, shipment_id=shipment.shipment_id, charge_id=charge.charge_id)
