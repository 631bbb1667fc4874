"""A step's database work commits with its barrier row, or does not run."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from datetime import timedelta

import grpc
import pytest
from django.db import connections
from sqlalchemy import text
from sqlalchemy.orm import Session, registry

import amends
from amends import Committed, Rejected, Saga, Service, outbox
from tests.support.barrier.declared_step import Sale, declared_service, declared_step, sell_ticket
from tests.support.barrier.django_participant import DjangoSession
from tests.support.barrier.participant import EFFECTS, make_tables
from tests.support.django_app import django_database
from tests.support.engines import outside_engine, sqlite_file

pytestmark = pytest.mark.conformance

OK = grpc.StatusCode.OK
UNKNOWN = grpc.StatusCode.UNKNOWN


@registry().mapped
class Entry:
    __table__ = EFFECTS


@pytest.fixture
def audit(tmp_path):
    """An engine for another database."""
    with outside_engine(sqlite_file(tmp_path / "audit.db", make_tables)) as engine:
        yield engine


def entries(audit):
    with audit.connect() as connection:
        return connection.scalars(text("SELECT name FROM effect")).all()


WRITES = {
    "flush": lambda session: session.add(Entry(name="audited")),
    "core": lambda session: sell_ticket(session, "audited"),
    "text": lambda session: session.execute(text("-- It's an audit.\ninsert into effect (name) values ('audited')")),
}


def selling_and(write, engine):
    def body(session):
        sell_ticket(session)
        with Session(engine) as second, second.begin():
            write(second)

    return body


@pytest.mark.provokes("write-outside-barrier")
@pytest.mark.parametrize("write", WRITES)
async def test_write_through_a_second_engine_is_refused_before_it_runs(database, audit, write, caplog):
    async with declared_step(database, selling_and(WRITES[write], audit)) as call:
        assert (await call()).code is UNKNOWN

    assert "tried to write through another connection" in caplog.text
    assert entries(audit) == []
    assert database.effects() == []
    assert database.rows() == {}


async def test_event_through_a_second_session_is_refused(database, audit, caplog):
    def publish(session):
        outbox.publish("sales", "a", b"", content_type="a/b", session=session)

    outbox.TABLES.create_all(audit)
    async with declared_step(database, selling_and(publish, audit)) as call:
        assert (await call()).code is UNKNOWN

    assert "tried to write through another connection" in caplog.text


async def test_write_of_django_in_another_thread_is_refused(database, audit, caplog):
    def write():
        try:
            sell_ticket(DjangoSession(alias), "audited")
        finally:
            connections[alias].close()

    def body(_session):
        with ThreadPoolExecutor(1) as thread:
            thread.submit(copy_context().run, write).result()

    async with django_database(str(audit.url)) as alias, declared_step(database, body) as call:
        assert (await call()).code is UNKNOWN

    assert "tried to write through another connection" in caplog.text
    assert entries(audit) == []


async def test_step_may_read_through_a_second_engine(database, audit):
    query = text("WITH notes AS (SELECT 'sold; update the shelf') SELECT * FROM notes")

    async with declared_step(database, selling_and(lambda second: second.execute(query), audit)) as call:
        assert (await call()).code is OK

    assert database.effects() == ["ticket"]


@pytest.mark.parametrize(("place", "expected"), [(":sell", ["audited"]), (":other_step", []), ("", [])])
async def test_audit_log_is_allowed_only_at_the_named_step(database, audit, place, expected, accept_warnings):
    accept_warnings(f"write-outside-barrier{place}")

    def audit_a_rejection(session):
        selling_and(WRITES["core"], audit)(session)
        raise Rejected("sold out")

    async with declared_step(database, audit_a_rejection) as call:
        assert (await call()).sealed == bool(expected)

    assert entries(audit) == expected
    assert database.effects() == []


@pytest.mark.parametrize("statement", ["COMMIT", "-- Done.\ncommit", "ROLLBACK"])
async def test_statement_that_ends_the_transaction_is_refused(database, statement, caplog):
    def body(session):
        sell_ticket(session)
        session.execute(text(statement))

    async with declared_step(database, body) as call:
        assert (await call()).code is UNKNOWN

    assert "leave out COMMIT" in caplog.text
    assert database.effects() == []
    assert database.rows() == {}


@pytest.mark.parametrize("database", ["sqlite-plain"], indirect=True)
def test_step_may_write_to_an_embedded_ledger(database, tmp_path):
    notes = Service("other_connections.Notes", barrier=False)

    @notes.step
    def write_note(sale: Sale) -> None: ...

    note = Saga("note", input=Sale)
    note.pivot("write", write_note(note.input))
    service, sell = declared_service(database, lambda _: client.start(note, Sale(), saga_id="note"))
    sale = Saga("sale", input=Sale)
    sale.step("sell", sell(sale.input))

    with amends.embedded_sync(f"sqlite:///{tmp_path}/sagas.db", services=[service, notes], name="shop") as client:
        assert isinstance(client.start(sale, Sale()).wait(timedelta(seconds=30)), Committed)
        assert isinstance(client.start(note, Sale(), saga_id="note").wait(timedelta(seconds=30)), Committed)
