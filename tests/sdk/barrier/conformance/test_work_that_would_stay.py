"""No answer says that a step did nothing if its work stays: as a read-only step's write, or after a hidden commit."""

from contextlib import closing

import grpc
import pytest
from django.db import connections
from sqlalchemy import select, text

from acme.v1.charges_pb2 import Charge, GetChargeRequest
from acme.v1.charges_pb2_grpc import ChargeServiceServicer, ChargeServiceStub
from amends import ParticipantServer, Rejected, TryLater, WiringFault, barrier, outbox
from tests.support import mysql
from tests.support.barrier.declared_step import declared_step, is_try_later, sell_ticket
from tests.support.barrier.django_participant import DjangoSession
from tests.support.barrier.participant import EFFECTS, NO_COORDINATOR, Step

pytestmark = pytest.mark.conformance

OK = grpc.StatusCode.OK
READ = Step(saga_id="s-1", kind="read_only")


def driver_of(session):
    """Return the DB-API connection, whose statements neither SQLAlchemy nor Django sees."""
    if isinstance(session, DjangoSession):
        return connections[session.alias].connection
    return session.connection().connection.dbapi_connection


def sell_through_the_driver(session):
    with closing(driver_of(session).cursor()) as cursor:
        cursor.execute("INSERT INTO effect (name) VALUES ('ticket')")


def sell_in_a_savepoint(session):
    with session.begin_nested():
        sell_ticket(session)


def sell_before_the_commit(_session):
    barrier.before_commit(sell_ticket)


def publish(_session):
    outbox.publish("sales", "a", b"", content_type="a/b")


def assert_write_is_refused(answer, database):
    assert "the step is declared read-only" in answer.text
    assert answer.trailers["amends-retry"] == "never"
    assert database.effects() == []
    assert database.rows() == {}


@pytest.mark.parametrize(
    "write",
    [
        pytest.param(sell_ticket, marks=pytest.mark.every_driver),
        sell_through_the_driver,
        sell_in_a_savepoint,
        pytest.param(sell_before_the_commit, marks=pytest.mark.sqlalchemy),
        pytest.param(publish, marks=pytest.mark.sqlalchemy),
    ],
)
async def test_write_of_a_read_only_step_is_refused(database, write):
    async with declared_step(database, write, read_only=True) as call:
        answer = await call(step=READ)

    assert_write_is_refused(answer, database)


@pytest.mark.sqlalchemy
async def test_write_of_a_method_without_side_effects_is_refused(database):
    class Charges(ChargeServiceServicer):
        async def CreateCharge(self, request, context): ...

        async def RefundCharge(self, request, context): ...

    class PlainCharges(Charges):
        def GetCharge(self, request, context):
            with barrier.transaction(database.sessions) as session:
                sell_ticket(session)
            return Charge()

    class AsyncCharges(Charges):
        async def GetCharge(self, request, context):
            async with barrier.transaction(database.sessions) as session:
                await session.run_sync(sell_ticket)
            return Charge()

    server = ParticipantServer("acme", coordinator=NO_COORDINATOR, stop_grace_s=0)
    server.add(PlainCharges() if database.plain else AsyncCharges())

    async with server, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="the step is declared read-only"):
            await ChargeServiceStub(channel).GetCharge(GetChargeRequest(), metadata=READ.metadata("action"))

    assert database.effects() == []


async def test_write_inside_a_stored_function_is_refused(database):
    if not database.on_server:
        pytest.skip("SQLite has no stored functions")
    insert = "INSERT INTO effect (name) VALUES ('ticket')"
    body = (
        f"DETERMINISTIC BEGIN {insert}; RETURN 1; END" if mysql.SERVER else f"LANGUAGE sql AS $$ {insert}; SELECT 1 $$"
    )
    with database.outside.begin() as connection:
        connection.exec_driver_sql("DROP FUNCTION IF EXISTS sell")
        connection.exec_driver_sql(f"CREATE FUNCTION sell() RETURNS INT {body}")

    async with declared_step(database, lambda session: session.execute(text("SELECT sell()")), read_only=True) as call:
        answer = await call(step=READ)

    assert_write_is_refused(answer, database)


@pytest.mark.every_driver
async def test_read_is_recorded_and_leaves_its_connection_writable(database):
    def read(session):
        with session.begin_nested():
            session.execute(select(EFFECTS.c.name).distinct())

    async with declared_step(database, read, read_only=True) as call:
        assert (await call(step=READ)).code is OK
    async with declared_step(database, sell_ticket) as call:
        assert (await call(step=Step(saga_id="s-2"))).code is OK

    assert len(database.rows()) == 2
    assert database.effects() == ["ticket"]


@pytest.mark.parametrize("refusal", [Rejected, TryLater, WiringFault])
async def test_no_refusal_denies_work_that_the_driver_has_committed(database, refusal):
    def body(session):
        sell_ticket(session)
        driver_of(session).commit()
        raise refusal("no")

    async with declared_step(database, body) as call:
        answer = await call()
        undone = await call("compensation")

    assert answer.code in (grpc.StatusCode.UNKNOWN, grpc.StatusCode.ABORTED)
    assert undone.code is grpc.StatusCode.ABORTED
    assert database.effects() == ["ticket"]


async def test_try_later_stands_after_a_rollback(database):
    def body(session):
        sell_ticket(session)
        raise TryLater("no")

    async with declared_step(database, body) as call:
        assert is_try_later(await call())

    assert database.effects() == []
