"""Steps under the barrier: the cart example, and the fault matrix of a declared saga."""

from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from agent_shop.cart import checkout
from agent_shop.database import balances, open_database
from agent_shop.services import SERVICES, Address, Item, Receipt, notify, reserve, ship
from amends import Committed, Saga, SagaCompensated, StepRejected
from amends.testing import FaultMatrix, Rehearsal, Trait, run


@pytest.mark.parametrize(
    ("cups", "city", "expected"),
    [
        (4, "Oslo", {"teapot": 1, "cup": 4, "cents": 4_900, "parcels": 1}),
        (4, "Atlantis", {"teapot": 0, "cup": 0, "cents": 0}),
        (11, "Oslo", {"teapot": 0}),
    ],
)
def test_cart_checkout_is_all_or_nothing(database, cups, city, expected):
    async def scenario():
        async with Rehearsal({"agent_shop": SERVICES}) as rehearsal:
            with suppress(StepRejected, SagaCompensated):
                async with rehearsal.client.open(saga_id="cart") as saga:
                    assert await checkout(saga, [Item("teapot"), Item("cup", cups)], Address(city)) == Receipt(4)

        assert not rehearsal.warnings

    run(scenario)
    assert balances("cart") == expected


class Storefront:
    def participants(self):
        return {"agent_shop": SERVICES}

    async def check(self, end):
        left = {account: amount for account, amount in balances(end.saga_id).items() if amount}
        assert left == ({"cup": 2, "parcels": 1, "emails": 1} if isinstance(end, Committed) else {})


@asynccontextmanager
async def agent_shop():
    with TemporaryDirectory() as folder, open_database(Path(folder, "agent_shop.db")):
        yield Storefront()


gift = Saga("gift", input=Item)
gift.step("reserve", reserve(gift.input))
parcel = gift.step("ship", ship(Address("Oslo")))
gift.retriable("notify", notify(parcel.response))
GIFT = FaultMatrix(gift, input=Item("cup", 2), world=agent_shop, forbid=[Trait.UNPROVEN])


@pytest.mark.slow
@pytest.mark.fault_matrix(GIFT, every=11)
def test_function_steps_survive_the_fault_matrix(fault_case):
    result = fault_case.run()

    assert not result.warnings
