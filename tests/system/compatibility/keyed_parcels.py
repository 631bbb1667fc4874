"""A program that leaves held signal keys, kept signals, a closed signal and a lost one."""

import asyncio
from datetime import timedelta

from amends import RunningSaga, SagaClient, Service, Signal
from tests.system.compatibility.depot import until_intent
from tests.system.compatibility.workers import serving

DAY = timedelta(days=1)
BOUND_S = 120

carrier = Service("keyed.Carrier", barrier=False)
scan = Signal("scan", str)
address = Signal("address", str)
delivered = Signal("delivered")


@carrier.saga(timeout=DAY, signals=[scan])
async def parcel(saga: RunningSaga, tracking: str) -> list[str]:
    return [(await saga.receive(scan, key=tracking)).value for _ in range(3)]


@carrier.saga(timeout=DAY, signals=[address, delivered])
async def letter(saga: RunningSaga, closes_address: bool) -> str:
    if closes_address:
        saga.close(address)
    await saga.receive(delivered)
    return "delivered"


async def send_scans(client, tracking, *places):
    for place in places:
        await client.signal(parcel, scan, place, key=tracking, event_id=place)


async def begin(node_address):
    async with (
        serving("carrier", node_address, carrier),
        SagaClient(node_address) as client,
        asyncio.timeout(BOUND_S),
    ):
        await send_scans(client, "TRK-ended", "Oslo", "Bern", "Rome")
        await client.run(parcel("TRK-ended"), saga_id="ended")

        await client.start(parcel("TRK-held"), saga_id="holder")
        await send_scans(client, "TRK-held", "Oslo")
        await until_intent(client, "holder", "scan-2")

        await send_scans(client, "TRK-kept", "Rome", "Bern")

        await client.start(letter(closes_address=True), saga_id="closed")
        await until_intent(client, "closed", "delivered-1")

        # Both sagas get an address that they never take. Only the first one ends before the dump.
        for saga_id in ("lost", "untaken"):
            await client.start(letter(closes_address=False), saga_id=saga_id)
            await client.signal(saga_id, address, "Paris", event_id="moved")
            await until_intent(client, saga_id, "delivered-1")
        await client.signal("lost", delivered)
        await client.handle(letter, "lost").wait()
