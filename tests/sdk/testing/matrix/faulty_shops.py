"""Shop worlds with planted mistakes."""

import asyncio

from sqlalchemy import insert, update

from amends import Rejected, current_step
from amends.testing import FaultMatrix
from shop.cards.client import CardClient
from shop.hosting.database import new_id
from shop.inventory.service import Inventory
from shop.inventory.tables import HELD, reservation, stock
from shop.inventory.v1.inventory_pb2 import ReserveResponse
from shop.payments.service import Payments
from shop.saga import order
from tests.support.faults.shop_world import TEAPOT, ShopWorld


class WithoutBarrier(Inventory):
    """Reserves again for a duplicate request."""

    async def Reserve(self, request, context):
        row = {"reservation_id": new_id("res"), "sku": request.sku, "quantity": request.quantity}
        async with self._sessions.begin() as session:
            taken = update(stock).where(stock.c.sku == request.sku)
            await session.execute(taken.values(free_count=stock.c.free_count - request.quantity))
            await session.execute(insert(reservation).values(**row, state=HELD, saga_id=current_step().saga_id))
        return ReserveResponse(reservation_id=row["reservation_id"])


class WithoutBarrierWorld(ShopWorld):
    def servicer(self, name, service, database):
        return WithoutBarrier(database.sessions) if name == "inventory" else super().servicer(name, service, database)


WITHOUT_BARRIER = FaultMatrix(order, input=TEAPOT, world=WithoutBarrierWorld)


AUTHORIZATION_TTL_S = 120.0


class MayRefuseToCapture(Payments):
    """Rejects the capture of an expired authorisation, although the saga is past its pivot."""

    authorized_at_s = 0.0

    async def Authorize(self, request, context):
        self.authorized_at_s = asyncio.get_running_loop().time()
        return await super().Authorize(request, context)

    async def Capture(self, request, context):
        if asyncio.get_running_loop().time() > self.authorized_at_s + AUTHORIZATION_TTL_S:
            raise Rejected("the authorisation has lapsed", reason="LAPSED")
        return await super().Capture(request, context)


class MayRefuseToCaptureWorld(ShopWorld):
    def servicer(self, name, service, database):
        faulty = MayRefuseToCapture(database.sessions, CardClient(self.cards))
        return faulty if name == "payments" else super().servicer(name, service, database)


MAY_REFUSE_TO_CAPTURE = FaultMatrix(order, input=TEAPOT, world=MayRefuseToCaptureWorld)
