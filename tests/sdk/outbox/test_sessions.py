"""The relay finds the outbox where the application's sessions put it: in another engine or schema."""

from __future__ import annotations

import pytest
from sqlalchemy import UpdateBase, create_engine, event
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.schema import CreateSchema

from amends import outbox
from tests.sdk.outbox.databases import QUICK, publish_text, texts
from tests.support.engines import outside_engine, sqlite_file

pytestmark = pytest.mark.conformance


async def check_delivery(sessions):
    """The event that fails makes the relay run each of its statements."""
    with sessions.begin() as session:
        publish_text(session, "a", "delayed")
        publish_text(session, "b", "prompt")
    publisher = outbox.MemoryPublisher()
    publisher.faults["a"] = outbox.PublishError("not now")
    async with outbox.Relay(sessions, publisher, QUICK):
        await publisher.received(1)
        publisher.faults.clear()
        await publisher.received(2)
    assert texts(publisher.events) == ["prompt", "delayed"]


@pytest.fixture
def engines(tmp_path):
    """Two engines for one database with the outbox. The second cannot write."""
    url = sqlite_file(tmp_path / "participant.db", outbox.TABLES.create_all)
    primary, replica = create_engine(url), create_engine(url)
    event.listen(replica, "connect", lambda connection, _: connection.execute("PRAGMA query_only = ON"))
    yield primary, replica
    primary.dispose()
    replica.dispose()


async def test_outbox_in_an_engine_that_is_bound_to_its_tables(engines):
    primary, other = engines
    await check_delivery(sessionmaker(other, binds=dict.fromkeys(outbox.TABLES.sorted_tables, primary)))


async def test_session_that_routes_reads_to_a_replica(engines):
    primary, replica = engines

    class RoutingSession(Session):
        def get_bind(self, mapper=None, *, clause=None, **_):
            return primary if isinstance(clause, UpdateBase) else replica

    await check_delivery(sessionmaker(class_=RoutingSession))


@pytest.mark.slow
@pytest.mark.parametrize("chosen_by", ["engine", "session listener"])
async def test_schema_translate_map_moves_every_statement(postgres_database, chosen_by):
    moved = {"schema_translate_map": {None: "Tenant a"}}
    with outside_engine(postgres_database.replace("postgresql:", "postgresql+psycopg:")) as engine:
        with engine.begin() as connection:
            connection.execute(CreateSchema("Tenant a"))
        outbox.TABLES.create_all(engine.execution_options(**moved))
        sessions = sessionmaker(engine.execution_options(**moved) if chosen_by == "engine" else engine)
        if chosen_by == "session listener":
            event.listen(sessions, "do_orm_execute", lambda state: state.update_execution_options(**moved))
        await check_delivery(sessions)
