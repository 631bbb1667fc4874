"""A SQLModel row is a payload that a step can add to its session."""

import pytest

from amends import Saga, WrongMessageError
from amends._definition.payloads import to_message
from tests.sdk.definition.functions.stage import Cli, Stage, state

sqlmodel = pytest.importorskip("sqlmodel")
pytestmark = pytest.mark.unit


class Guest(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    name: str
    nights: int = 1
    stays: list["Stay"] = sqlmodel.Relationship()


class Stay(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    guest_id: int = sqlmodel.Field(foreign_key="guest.id")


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

    stage, saga = Stage(), Saga("guest", input=Guest)
    added = saga.pivot("add", stage.step("add", Guest, Guest, add)(saga.input))
    saga.retriable("extend", stage.step("extend", Guest, None, extend)(added.response))
    assert state(stage.play(saga, given())) == "COMMITTED"
    with sqlmodel.Session(engine) as session:
        assert [each.model_dump() for each in session.exec(sqlmodel.select(Guest))] == [
            {"id": 1, "name": "Ada", "nights": 2}
        ]


def test_expired_row_is_loaded_while_its_session_is_open(engine):
    with sqlmodel.Session(engine) as session:
        session.add(guest := Guest(name="Ada"))
        session.commit()
        assert to_message(Guest, guest).name == "Ada"
        session.commit()
    with pytest.raises(WrongMessageError, match="refresh the row before its session closes"):
        to_message(Guest, guest)
