"""A shop with a real barrier, the same trip as a function and as a declared saga, and a rehearsal that runs them."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

import grpc
import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import Session, sessionmaker

from amends import Committed, Rejected, RunningSaga, Saga, Service, TryLater, barrier
from amends.testing import OperatorRequiredError, Rehearsal
from amends.v1.operator_service_pb2 import RetrySagaRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_service_pb2 import GetSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from tests.support.virtual_time import on_virtual_time

HOUR = timedelta(hours=1)
REPAIR = {"timeout": HOUR, "repair_timeout": 4 * HOUR, "final_reasons": ["DECLINED"]}
WHOLE_TRIP = ["book room", "book car", "pay", "ship Oslo"]

sessions = sessionmaker()
trouble = set()
"""What is wrong at the moment. Clearing it stands for a fix, a deployment or the end of an outage."""

shop = Service("repair.Shop", barrier=sessions)


def record(session, what):
    if f"bug {what}" in trouble:
        raise KeyError(what)
    if f"down {what}" in trouble:
        raise TryLater("the service is down", retry_after=timedelta(minutes=1))
    if f"refuse {what}" in trouble or what.endswith("nowhere"):
        raise Rejected(f"cannot {what}", reason="LIMIT")
    if f"decline {what}" in trouble:
        raise Rejected("the card was declined", reason="DECLINED")
    session.execute(text("INSERT INTO effect VALUES (:what)"), {"what": what})


def effects():
    with sessions() as session:
        return list(session.scalars(text("SELECT what FROM effect ORDER BY rowid")))


@shop.transaction
def book(session: Session, item: str) -> None:
    record(session, f"book {item}")


@book.compensate
def cancel(session: Session, item: str) -> None:
    record(session, f"cancel {item}")


@shop.transaction
def pay(session: Session) -> None:
    record(session, "pay")


@shop.transaction
def ship(session: Session, city: str) -> None:
    record(session, f"ship {city}")


@dataclass
class Trip:
    room: str = "room"
    car: str = "car"
    city: str = "Oslo"


@shop.saga(**REPAIR)
async def trip(saga: RunningSaga, details: Trip) -> None:
    await saga.call("room", book(details.room))
    await saga.call("car", book(details.car))
    await saga.pivot(pay())
    await saga.call(ship(details.city))


declared_trip = Saga("declared_trip", input=Trip, **REPAIR)
declared_trip.step("room", book(declared_trip.input.room))
declared_trip.step("car", book(declared_trip.input.car))
declared_trip.pivot("pay", pay())
declared_trip.retriable("ship", ship(declared_trip.input.city))

both_kinds = pytest.mark.parametrize("saga", [trip, declared_trip], ids=["function", "declared"])


def open_database(folder):
    """Give the shop an empty database, and return its engine."""
    engine = create_engine(f"sqlite:///{folder}/shop.db")
    event.listen(engine, "connect", lambda connection, _: connection.execute("PRAGMA synchronous = OFF"))
    barrier.TABLES.create_all(engine)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE effect (what TEXT)"))
    sessions.configure(bind=engine)
    return engine


def rehearsed(*services):
    """Run an async test on virtual time, and pass it a rehearsal of the shop and these services."""

    async def main(test, **arguments):
        async with Rehearsal({"shop": [shop, *services]}, allow_failed_runs=True) as rehearsal:
            await test(rehearsal, **arguments)

    return lambda test: on_virtual_time(test, partial(main, test), supplied_count=1)


async def open_letters(rehearsal, saga_id="o"):
    """Wait until a saga needs an operator, and return its open dead letters."""
    with pytest.raises(OperatorRequiredError) as stopped:
        await rehearsal.settled(saga_id)
    return [letter for letter in stopped.value.saga.dead_letters if not letter.HasField("close_time")]


async def start_and_stop(rehearsal, call, *causes):
    """Start the saga "o" in trouble, and end that trouble once it needs an operator. Return its handle and letter."""
    trouble.update(causes)
    handle = await rehearsal.client.start(call, saga_id="o")
    (letter,) = await open_letters(rehearsal)
    trouble.clear()
    return handle, letter


async def retry(target, **fields):
    """Send `RetrySaga` for the saga "o" on the channel of a rehearsal or a coordinator."""
    request = RetrySagaRequest(**{"saga_id": "o", "reason": "the customer called"} | fields)
    return await OperatorServiceStub(target.channel).RetrySaga(request)


async def shown(target, **fields):
    """Return the saga "o" as the API shows it."""
    return (await SagaServiceStub(target.channel).GetSaga(GetSagaRequest(saga_id="o", **fields))).saga


async def refusal(command):
    """Return the message of a command that the saga's state does not allow."""
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await command
    assert refused.value.code() is grpc.StatusCode.FAILED_PRECONDITION
    return refused.value.details()


async def outcome(handle):
    return await asyncio.wait_for(handle.wait(), 5 * 3_600)


async def assert_clean_commit(handle):
    result = await outcome(handle)
    assert isinstance(result, Committed)
    assert not result.unproven
