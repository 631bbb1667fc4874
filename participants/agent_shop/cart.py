"""A cart checkout: a client-driven saga with a loop and a computed total."""

from collections.abc import Sequence

from agent_shop.services import Address, Item, Money, Receipt, charge, price, reserve, ship
from amends import OpenSaga


async def checkout(saga: OpenSaga, cart: Sequence[Item], address: Address) -> Receipt:
    """Run this inside `async with client.open() as saga`. If it raises or its process dies, every step is undone."""
    total = 0
    for number, item in enumerate(cart):
        total += (await saga.call(f"price_{number}", price(item))).cents
        await saga.call(f"reserve_{number}", reserve(item))
    await saga.call("charge", charge(Money(total)))
    return await saga.commit(pivot=saga.defer("ship", ship(address)))
