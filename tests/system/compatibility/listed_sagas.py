"""Clients that leave ended sagas in a ledger."""

from dataclasses import dataclass
from datetime import timedelta

from amends import Saga, SagaClient, Service


@dataclass
class Payment:
    declined: bool = False


@Service("listed.Absent", barrier=False).step
async def unserved(payment: Payment) -> None:
    pass


def parent_of(child):
    parent = Saga("parent", input=Payment)
    parent.read_only("go", child(parent.input))
    return parent


async def store_family(address):
    child = Saga("child", input=Payment)
    child.sleep("pause", timedelta(milliseconds=1))

    async with SagaClient(address) as client:
        await client.run(parent_of(child), Payment(), saga_id="p")


async def store_timeouts(address):
    late = Saga("late", input=Payment, timeout=timedelta(milliseconds=200))
    late.read_only("ask", unserved(late.input))

    async with SagaClient(address) as client:
        for saga in (late, parent_of(late)):
            await (await client.start(saga, Payment(), saga_id=saga.name)).wait()
