"""Steps may be methods. A saga uses the class, and a server gets the instance."""

from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import sessionmaker

from amends import (
    Committed,
    Compensated,
    DefinitionError,
    Guarantee,
    InvalidParticipantError,
    ParticipantServer,
    Rejected,
    Saga,
    Service,
    barrier,
)
from amends.cli.commands.targets import derived_protos
from amends.participant import service_handler
from amends.testing import Rehearsal, run
from tests.support.barrier.fixtures import sqlite_url
from tests.support.barrier.function_steps import Held, Seat, process

__all__ = ["sqlite_url"]

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]


@dataclass
class Stay:
    city: str


@dataclass
class Room:
    number: int


hotels = Service("methods.Hotels", barrier=False)


class Hotels:
    def __init__(self, number):
        self.number = number
        self.calls = []

    @hotels.step
    async def book(self, request: Stay) -> Room:
        self.calls.append("book")
        return Room(self.number)

    @book.compensate
    def cancel(self, request: Stay, room: Room | None) -> None:
        self.calls.append(("cancel", room))

    @book.lookup
    async def find(self, request: Stay) -> Room | None:
        return None

    @hotels.step(concurrency=1)
    def pay(self, request: Stay) -> None:
        if request.city == "Atlantis":
            raise Rejected("declined")


@hotels.step
def greet(request: Stay) -> None:
    """A plain function may share the service."""


trip = Saga("trip", input=Stay, output=Room)
room = trip.step("room", Hotels.book(trip.input))
trip.pivot("pay", Hotels.pay(trip.input))
trip.retriable("greet", greet(trip.input))
trip.output(Room)(number=room.response.number)


def outcome(instance, city):
    async def main():
        async with Rehearsal({"hotels": [instance]}) as rehearsal:
            return await rehearsal.run(trip, Stay(city))

    return run(main)


def test_each_instance_serves_with_its_own_state():
    first = Hotels(1)
    second = Hotels(2)
    committed = outcome(first, "Oslo")
    assert isinstance(committed, Committed)
    assert committed.output == Room(1)
    assert isinstance(outcome(second, "Atlantis"), Compensated)
    assert first.calls == ["book"]
    assert second.calls == ["book", ("cancel", Room(2))]


def test_subclass_overrides_a_step_and_its_compensation():
    class Fake(Hotels):
        async def book(self, request):
            return Room((await super().book(request)).number + 1)

        async def cancel(self, request, room):
            self.calls.append(("fake", room))

    fake = Fake(1)
    assert isinstance(outcome(fake, "Atlantis"), Compensated)
    assert fake.calls == ["book", ("fake", Room(2))]


async def test_on_an_instance_a_step_is_a_plain_method():
    assert await Hotels(3).book(Stay("Oslo")) == Room(3)


def test_compensations_may_share_a_name():
    service = Service("methods.Unnamed", barrier=False)
    undone = []

    class Steps:
        @service.step
        def first(self, request: Stay) -> None: ...
        @first.compensate
        def _(self, request: Stay, response: None) -> None:
            undone.append("first")

        @service.step
        def second(self, request: Stay) -> None: ...
        @second.compensate
        def _(self, request: Stay, response: None) -> None:
            undone.append("second")

    saga = Saga("unnamed", input=Stay)
    saga.step("first", Steps.first(saga.input))
    saga.step("second", Steps.second(saga.input))
    saga.pivot("pay", Hotels.pay(saga.input))

    async def main():
        async with Rehearsal({"steps": [Steps(), Hotels(1)]}) as rehearsal:
            await rehearsal.run(saga, Stay("Atlantis"))

    run(main)
    assert undone == ["second", "first"]


@pytest.mark.parametrize(
    ("given", "advice"),
    [
        (hotels, r"serve an instance, such as Hotels\(...\)"),
        (Hotels, "give add.. an instance of it"),
        (Hotels.book, "an instance of its class"),
    ],
)
def test_server_needs_an_instance(given, advice):
    with pytest.raises(InvalidParticipantError, match=advice):
        ParticipantServer("hotels", coordinator="127.0.0.1:1").add(given)


def test_one_instance_has_all_the_methods_of_a_service():
    service = Service("methods.Split", barrier=False)

    class First:
        @service.step
        def first(self, request: Stay) -> None: ...

    class Second:
        @service.step
        def second(self, request: Stay) -> None: ...

    with pytest.raises(InvalidParticipantError, match="one instance must have all"):
        service_handler(First())
    assert service_handler(type("Both", (First, Second), {})()).service_name() == "methods.Split"


def test_function_cannot_have_a_method_as_its_compensation():
    def undo(self, request: Stay, response: None) -> None: ...

    with pytest.raises(DefinitionError, match="must be a method too"):
        greet.compensate(undo)


def test_export_finds_a_service_through_its_class(tmp_path, monkeypatch):
    (tmp_path / "only_the_class.py").write_text(f"from {__name__} import Hotels\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert "rpc CompensateBook" in derived_protos("only_the_class")["methods/Hotels.proto"]


seats = Service("methods.Seats", barrier_attribute="store.sessions", guarantee=Guarantee.KEY)


class Seats:
    def __init__(self, store):
        self.store = store
        self.undone = []

    @seats.step
    def hold(self, request: Seat) -> Held:
        with barrier.transaction(self.store.sessions):
            return Held(7)

    @hold.compensate
    def release(self, request: Seat, held: Held | None) -> None:
        self.undone.append(held)


async def test_instance_names_the_barrier(sqlite_url):
    instance = Seats(SimpleNamespace(sessions=sessionmaker(create_engine(sqlite_url, poolclass=NullPool))))
    for direction in ("action", "compensation"):
        async with process(seats, Seat("a"), instance) as call:
            assert await call(direction) == "OK"
    assert instance.undone == [Held(7)]


def test_missing_barrier_attribute_is_named():
    with pytest.raises(InvalidParticipantError, match=r"'store\.sessions' of methods\.Seats is missing"):
        service_handler(Seats(SimpleNamespace()))
