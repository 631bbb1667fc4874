"""Sagas that gave right results on the second 0.1.0 release and that 0.2.0 refused. It uses only that release's API.

`main` runs them against a coordinator, and fails if a step gets another value than in plain Python.
"""

import asyncio
import os
import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime
from uuid import UUID, uuid4

import grpc
from google.protobuf.any_pb2 import Any
from google.protobuf.json_format import ParseDict

from amends import ParticipantServer, Saga, SagaClient, Service
from amends._definition.payloads import message_class
from amends.v1.saga_service_pb2 import RegisterSagaDefinitionRequest, StartSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub

service = Service("everyday.Shop")
received = []


@dataclass
class Order:
    sku: str


class GiftOrder(Order):
    def label(self):
        return self.sku.title()


@dataclass
class Receipt:
    number: int


@dataclass
class CardReceipt(Receipt):
    brand: str


@dataclass
class Note:
    text: str
    at: datetime = field(default_factory=lambda: datetime.now(UTC))


@dataclass
class Parcel:
    sku: str
    region: str = field(default_factory=lambda: os.environ["REGION"].lower())  # noqa: PLW0108 - read on each call


@dataclass
class Payment:
    sku: str
    id: UUID = field(default_factory=uuid4)


@dataclass
class Signup:
    email: str

    def __post_init__(self):
        self.email = self.email.lower()


@service.step
async def charge(order: Order) -> Receipt:
    received.append(order)
    return CardReceipt(7, "visa")


@service.step
async def record(note: Note) -> None:
    received.append(note)


@service.step
async def ship(parcel: Parcel) -> None:
    received.append(parcel)


@service.step
async def pay(payment: Payment) -> None:
    received.append(payment)


@service.step
async def welcome(signup: Signup) -> None:
    received.append(signup)


async def requests_of(address, input_class, request, given):
    """Run a saga whose pivot makes one request, and return what the step got. A dict is sent as JSON."""
    received.clear()
    saga = Saga(f"saga-{uuid4().hex}", input=input_class)
    saga.pivot("only", request(saga.input))
    async with SagaClient(address) as client, grpc.aio.insecure_channel(address) as channel:
        if isinstance(given, dict):
            api, payload = SagaServiceStub(channel), Any()
            payload.Pack(ParseDict(given, message_class(input_class)()))
            await api.RegisterSagaDefinition(RegisterSagaDefinitionRequest(definition=saga.definition()))
            await api.StartSaga(StartSagaRequest(saga_id=saga.name, definition_name=saga.name, input=payload))
        else:
            await client.start(saga, given, saga_id=saga.name)
        await asyncio.wait_for(client.handle(saga, saga.name).result(), 60)
    return list(received)


async def check(address):
    tea = Order("tea")
    assert await requests_of(address, Order, charge, tea) == [tea]
    assert await requests_of(address, Order, charge, GiftOrder("tea")) == [tea]

    start = datetime.now(UTC)
    for arguments in ((Order, lambda order: record.bind(Note)(text=order.sku), tea), (Note, record, {"text": "tea"})):
        (note,) = await requests_of(address, *arguments)
        assert note.text == "tea"
        assert start <= note.at <= datetime.now(UTC)

    for arguments in (
        (Order, lambda order: ship(Parcel(order.sku)), tea),
        (Order, lambda order: ship.bind(Parcel)(sku=order.sku), tea),
        (Parcel, ship, {"sku": "tea"}),
    ):
        assert await requests_of(address, *arguments) == [Parcel("tea", "eu-west-1")]

    fixed = UUID(int=7)
    assert await requests_of(address, Order, lambda order: pay(Payment(order.sku, fixed)), tea) == [
        Payment("tea", fixed)
    ]
    assert await requests_of(address, Signup, welcome, {"email": "a@example.com"}) == [Signup("a@example.com")]


async def main(address):
    server = ParticipantServer("everyday", coordinator=address)
    server.add(service)
    async with server:
        await check(address)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
