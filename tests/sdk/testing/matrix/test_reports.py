"""A failed case names its step, its fault and the failed check."""

from __future__ import annotations

import asyncio

import pytest
from sqlalchemy import insert, update

from amends import Rejected, current_step
from amends.testing import FaultMatrix
from hosting.database import new_id
from shop.cards.client import CardClient
from shop.inventory.service import Inventory
from shop.inventory.tables import HELD, reservation, stock
from shop.inventory.v1.inventory_pb2 import ReserveResponse
from shop.payments.service import Payments
from shop.saga import order
from tests.support.faults.shop_world import TEAPOT, ShopWorld

AUTHORIZATION_TTL_S = 120.0


class WithoutBarrier(Inventory):
    """Reserves again for a duplicate request."""

    async def Reserve(self, request, context):
        row = {"reservation_id": new_id("res"), "sku": request.sku, "quantity": request.quantity}
        async with self._sessions.begin() as session:
            taken = update(stock).where(stock.c.sku == request.sku)
            await session.execute(taken.values(free_count=stock.c.free_count - request.quantity))
            await session.execute(insert(reservation).values(**row, state=HELD, saga_id=current_step().saga_id))
        return ReserveResponse(reservation_id=row["reservation_id"])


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


class WithoutBarrierWorld(ShopWorld):
    def servicer(self, name, service, database):
        return WithoutBarrier(database.sessions) if name == "inventory" else super().servicer(name, service, database)


class MayRefuseToCaptureWorld(ShopWorld):
    def servicer(self, name, service, database):
        faulty = MayRefuseToCapture(database.sessions, CardClient(self.cards))
        return faulty if name == "payments" else super().servicer(name, service, database)


WITHOUT_BARRIER = FaultMatrix(order, input=TEAPOT, world=WithoutBarrierWorld)
MAY_REFUSE_TO_CAPTURE = FaultMatrix(order, input=TEAPOT, world=MayRefuseToCaptureWorld)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("matrix", "case", "step", "fault", "wrong"),
    [
        pytest.param(
            WITHOUT_BARRIER,
            "order/reserve/action/reply-lost",
            "reserve, action",
            "the work is done, and the first reply is lost",
            "2 active reservation rows",
            id="wrong-data",
        ),
        pytest.param(
            MAY_REFUSE_TO_CAPTURE,
            "order/capture/action/down-until-timeout",
            "capture, action",
            "the participant is down until the saga times out",
            "L1: the saga is RUNNING and never ends",
            id="never-ends",
        ),
    ],
)
def test_the_report_explains_the_failure(matrix, case, step, fault, wrong):
    assert matrix.run("order/no-fault").consistent
    result = matrix.run(case)
    assert result.met
    assert not result.consistent
    told = result.told()
    assert told.startswith(f"{case}: ")
    assert f"step    {step}" in told
    assert fault in told
    assert wrong in told
