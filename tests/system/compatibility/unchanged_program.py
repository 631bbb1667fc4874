"""A program with the features of its SDK's release: `python -m tests.system.compatibility.unchanged_program ROLE ...`.

Each saga stops halfway, so that one node can start it and another can finish it.
"""

import asyncio
import os
import sys
from dataclasses import dataclass
from datetime import timedelta

import amends
from amends import Committed, Compensated, DeadLetterNotice, ParticipantServer, Rejected, Saga, SagaClient, Service
from tests.support.waiting import pause

HOUR, BOUND = timedelta(hours=1), timedelta(seconds=90)
HAS_LONG_SLEEPS = not amends.__version__.startswith("0.3.")
HAS_SAGA_FUNCTIONS = hasattr(amends, "RunningSaga")


@dataclass
class Parcel:
    sku: str

    def __post_init__(self):
        self.sku = self.sku.lower()


@dataclass
class Order:
    parcel: Parcel
    parcels: list[Parcel]
    delay: timedelta = timedelta(milliseconds=1)


@dataclass
class Reply:
    pass


depot = Service("rolling.Depot", barrier=False, concurrency=2)


@depot.step
async def book(parcel: Parcel) -> Parcel:
    if parcel.sku == "lost":
        raise Rejected("no such parcel")
    return parcel


@book.compensate
async def cancel(_: Parcel, __: Parcel | None) -> None:
    pass


@depot.step
async def page(_: DeadLetterNotice) -> None:
    pass


notify = Saga("notify", input=Parcel, built_by=depot)
notify.retriable("book", book(notify.input))

shipment = Saga("shipment", input=Parcel, built_by=depot)
shipment.step("book", book(shipment.input))
shipment.wait_for("approval", Reply)

# Its timeout equals the default for one awaited child.
order = Saga("order", input=Order, timeout=2 * HOUR, built_by=depot)
order.on_dead_letter(page)
order.step("ship", shipment(order.input.parcel), compensation=notify(order.input.parcel))
order.for_each("book", order.input.parcels, book)
order.sleep("rest", order.input.delay)
order.retriable("notify", notify.detached(order.input.parcel))
order.on_compensated("apologize", notify(order.input.parcel))

reminder = Saga("reminder", input=Order, built_by=depot)
reminder.pivot("book", book(reminder.input.parcel))
reminder.sleep("rest", reminder.input.delay)

if HAS_SAGA_FUNCTIONS:

    @depot.saga(timeout=HOUR, signals={"approval": Reply})
    async def delivery(saga: amends.RunningSaga, parcel: Parcel) -> Parcel:
        booked = await saga.call("book", book(parcel))
        await saga.wait_for("approval", Reply)
        return await saga.pivot("deliver", book(booked))


ORDERS = {
    "commits": (Order(Parcel("Tea"), [Parcel("cup"), Parcel("pot")]), Committed),
    "fails": (Order(Parcel("Tea"), [Parcel("cup"), Parcel("lost")]), Compensated),
}


async def serve(address):
    server = ParticipantServer("depot", coordinator=address)
    server.add(depot)
    async with server:
        await server.announced()
        sys.stdout.write("listening on 127.0.0.1:0\n")
        sys.stdout.flush()
        await asyncio.Event().wait()


async def until_waiting(client, saga_id, step):
    while True:
        try:
            if any(intent.step == step for intent in (await client.get(saga_id)).intents):
                return
        except amends.SagaNotFoundError:
            pass
        await pause()


async def begin(client, batch):
    for name, (request, _) in ORDERS.items():
        await client.start(order, request, saga_id=f"{batch}-{name}")
        await until_waiting(client, f"{batch}-{name}~ship", "approval")
    delay = 48 * HOUR if HAS_LONG_SLEEPS else HOUR / 2
    await client.start(reminder, Order(Parcel("tea"), [], delay), saga_id=f"{batch}-sleeps")
    await until_waiting(client, f"{batch}-sleeps", "rest")

    if HAS_SAGA_FUNCTIONS:
        await client.start(delivery, Parcel("tea"), saga_id=f"{batch}-function")
        await until_waiting(client, f"{batch}-function", "approval-1")

    driven = await client.open(saga_id=f"{batch}-driven", idle_timeout=HOUR).__aenter__()
    await driven.call("first", book(Parcel("tea")))
    os._exit(0)  # A normal exit would abort the open saga.


async def finish(client, batch):
    """Repeat the starts, as a client does after a lost reply."""
    listed = {saga.saga_id async for saga in client.list()}
    assert {f"{batch}-commits~ship", f"{batch}-fails~ship", f"{batch}-sleeps"} <= listed, listed
    for name, (request, outcome) in ORDERS.items():
        handle = await client.start(order, request, saga_id=f"{batch}-{name}")
        await client.signal(f"{batch}-{name}~ship", "approval", Reply())
        assert isinstance(await handle.wait(BOUND), outcome)
    await client.get(f"{batch}-sleeps")

    if HAS_SAGA_FUNCTIONS:
        assert f"{batch}-function" in listed, listed
        handle = await client.start(delivery, Parcel("tea"), saga_id=f"{batch}-function")
        await handle.signal("approval", Reply())
        assert await handle.result(BOUND) == Parcel("tea")

    async with client.open(saga_id=f"{batch}-driven", resume=True) as driven:
        for name in ("first", "second"):
            assert await driven.call(name, book(Parcel("tea"))) == Parcel("tea")


async def main(role, address, *arguments):
    if role == "serve":
        await serve(address)
    async with SagaClient(address) as client, asyncio.timeout(BOUND.total_seconds()):
        await globals()[role](client, *arguments)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
