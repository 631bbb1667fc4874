"""Rehearses the fulfilment example, which its demo runs only on a real coordinator."""

import pytest

from amends import Committed, Compensated
from amends.testing import Rehearsal, run
from control_flow.fulfilment.database import open_database
from control_flow.fulfilment.sagas import Delivery, delivered, order
from control_flow.fulfilment.services import SERVICES, Order, Parcel

pytestmark = pytest.mark.slow

ORDER = Order("gifts", [Parcel("teapot", "Oslo", 2_500), Parcel("cup", "Rome", 600)])


@pytest.mark.parametrize(("is_last_accepted", "expected"), [(True, Committed), (False, Compensated)])
def test_an_order_ends_without_a_warning(tmp_path, is_last_accepted, expected):
    async def main():
        async with Rehearsal({"fulfilment": SERVICES}) as rehearsal:
            handle = await rehearsal.client.start(order(ORDER))
            for index, is_accepted in enumerate([True, is_last_accepted]):
                shipment = await handle.child("ship", index)
                await shipment.signal(delivered, Delivery(is_accepted))
                await shipment.wait()
            end = await handle.wait()

        assert isinstance(end, expected)
        assert not rehearsal.warnings

    with open_database(tmp_path / "fulfilment.db"):
        run(main)
