"""A SQLModel row is a payload that a step can add to its session."""

import pytest
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from amends import Guarantee, Saga, WrongMessageError, barrier
from amends._payloads import to_message
from tests.support.definitions.recording import Cli, RecordingService, state

sqlmodel = pytest.importorskip("sqlmodel")
pytestmark = pytest.mark.unit


class Keyed(sqlmodel.SQLModel):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)


class Guest(Keyed, table=True):
    name: str
    nights: int = 1
    stays: list["Stay"] = sqlmodel.Relationship()


class Stay(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    guest_id: int = sqlmodel.Field(foreign_key="guest.id")


@pytest.fixture(autouse=True)
def row_may_arrive_as_its_base(monkeypatch):
    monkeypatch.setenv("AMENDS_ACCEPT_WARNINGS", "subclass-fields-dropped:Keyed.Guest")


@pytest.fixture
def engine(tmp_path):
    engine = sqlmodel.create_engine(f"sqlite:///{tmp_path / 'guests.db'}")
    sqlmodel.SQLModel.metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.mark.parametrize("given", [lambda: Guest(name="Ada"), lambda: Cli('{"name": "Ada"}')], ids=["Python", "JSON"])
def test_row_can_be_added_and_then_merged(given, engine):
    def add(guest):
        with sqlmodel.Session(engine, expire_on_commit=False) as session:
            session.add(guest)
            session.commit()
        return guest

    def extend(guest):
        guest.nights += 1
        with sqlmodel.Session(engine) as session:
            session.merge(guest)
            session.commit()

    recorder = RecordingService()
    recorder.service.barrier = None
    recorder.service.guarantee = Guarantee.KEY
    saga = Saga("guest", input=Guest)
    added = saga.pivot("add", recorder.step("add", Guest, Guest, add)(saga.input))
    saga.retriable("extend", recorder.step("extend", Guest, None, extend)(added.response))
    assert state(recorder.play(saga, given())) == "COMMITTED"

    with sqlmodel.Session(engine) as session:
        assert [each.model_dump() for each in session.exec(sqlmodel.select(Guest))] == [
            {"id": 1, "name": "Ada", "nights": 2}
        ]


@pytest.mark.parametrize("declared", [Guest, Keyed])
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_row_that_is_returned_from_a_barrier_has_its_id(engine, kind, declared):
    barrier.TABLES.create_all(engine)
    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), poolclass=NullPool)

    def add(guest: Guest) -> declared:
        with barrier.transaction(sessionmaker(engine)) as session:
            session.add(guest)
        return guest

    async def add_async(guest: Guest) -> declared:
        async with barrier.transaction(async_sessionmaker(async_engine)) as session:
            session.add(guest)
        return guest

    recorder = RecordingService()
    recorder.service.barrier = None
    recorder.service.guarantee = Guarantee.KEY
    saga = Saga("guest", input=Guest)
    added = saga.pivot("add", recorder.service.step(add if kind == "sync" else add_async)(saga.input))
    saga.retriable("greet", recorder.step("greet", declared)(added.response))
    assert state(recorder.play(saga, Guest(name="Ada"))) == "COMMITTED"
    assert [guest.id for _, guest in recorder.calls] == [1]


@pytest.mark.provokes("relationship-not-sent")
def test_row_with_loaded_rows_in_a_relationship_is_refused(monkeypatch):
    to_message(Guest, Guest(name="Ada", stays=[]))
    guest = Guest(name="Ada", stays=[Stay(guest_id=1)])
    with pytest.raises(WrongMessageError, match="Guest would arrive without the rows of its relationship stays"):
        to_message(Guest, guest)

    monkeypatch.setenv("AMENDS_ACCEPT_WARNINGS", "relationship-not-sent:Guest.stays")
    assert to_message(Guest, guest).name == "Ada"


@pytest.mark.provokes("relationship-not-sent")
def test_copy_that_the_refusal_suggests_is_sent():
    guest = Guest(name="Ada", stays=[Stay(guest_id=1)])
    with pytest.raises(WrongMessageError, match=r"Guest\(\*\*row\.model_dump\(\)\)"):
        to_message(Guest, guest)

    assert to_message(Guest, Guest(**guest.model_dump())).name == "Ada"


@pytest.mark.parametrize("declared", [Guest, Keyed])
def test_expired_row_is_loaded_while_its_session_is_open(engine, declared):
    with sqlmodel.Session(engine) as session:
        session.add(guest := Guest(name="Ada"))
        session.commit()
        assert to_message(declared, guest).id == 1
        session.commit()
    with pytest.raises(WrongMessageError, match="refresh the row before its session closes"):
        to_message(declared, guest)
