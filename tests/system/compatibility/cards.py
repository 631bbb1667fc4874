"""A saga that waits for an approval, and whose output is the ledger name in the key of its charge."""

from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta

from amends import Committed, ParticipantServer, Saga, SagaClient, Service, current_step

BOUND = timedelta(seconds=60)


@dataclass
class Order:
    ledger: str = ""


cards = Service("names.Cards", barrier=False)


@cards.step
async def charge(_: Order) -> Order:
    return Order(current_step().ledger)


checkout = Saga("checkout", input=Order, output=Order)
checkout.wait_for("approval", Order, timeout=timedelta(minutes=10))
checkout.output(Order)(ledger=checkout.pivot("charge", charge(checkout.input)).response.ledger)


@asynccontextmanager
async def client_of(address):
    server = ParticipantServer("cards", coordinator=address)
    server.add(cards)
    async with server, SagaClient(address) as client:
        await server.announced()
        yield client


async def begin(address, saga_id="order-1"):
    async with client_of(address) as client:
        await client.start(checkout, Order(), saga_id=saga_id)


async def finish(address, saga_id="order-1"):
    """Let a saga end, and return the ledger name in the key of its charge."""
    async with client_of(address) as client:
        await client.signal(saga_id, "approval", Order())
        outcome = await client.handle(checkout, saga_id).wait(BOUND)
    assert isinstance(outcome, Committed)
    return outcome.output.ledger
