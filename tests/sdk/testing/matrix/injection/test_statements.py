"""The matrix fails a step's database statements, with the errors and the consequences of a real failure."""

from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.db import DatabaseError, connections, transaction
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

import amends.django
from amends import Committed, Guarantee, Saga, Service, barrier
from amends.testing import CoordinatorFailedError, FaultMatrix, with_failure_points
from amends.testing._points.statements import point_name
from tests.support.django_app import django_database

pytestmark = pytest.mark.slow

SELL = "INSERT INTO sold VALUES (1)"
AUDIT = "INSERT INTO audit VALUES (1)"
SOLD_FAILS = "sale/sell/action/OperationalError-before-INSERT:sold"
AUDIT_FAILS = "sale/sell/action/OperationalError-before-INSERT:audit"
NOT_SOLD = "World.check: AssertionError: committed without the sale"


@dataclass
class Order:
    seats: int = 1


def swallows(database):
    with suppress(DBAPIError, DatabaseError):
        database.execute(SELL)


def swallows_in_a_savepoint(database):
    with suppress(DBAPIError, DatabaseError), database.savepoint():
        database.execute(SELL)


def skips_only_the_audit(database):
    database.execute(SELL)
    with suppress(DBAPIError, DatabaseError), database.savepoint():
        database.execute(AUDIT)


def of_session(session):
    return SimpleNamespace(execute=lambda sql: session.execute(text(sql)), savepoint=session.begin_nested)


@asynccontextmanager
async def in_sync_session(url, work):
    engine = create_engine(url)

    def sell(order: Order) -> None:
        with barrier.transaction(sessionmaker(engine)) as session:
            work(of_session(session))

    try:
        yield sell
    finally:
        engine.dispose()


@asynccontextmanager
async def in_async_session(url, work):
    backend = make_url(url).get_backend_name()
    driver = "aiosqlite" if backend == "sqlite" else "asyncpg"
    engine = create_async_engine(make_url(url).set(drivername=f"{backend}+{driver}"))

    async def sell(order: Order) -> None:
        async with barrier.transaction(async_sessionmaker(engine)) as session:
            await session.run_sync(lambda plain: work(of_session(plain)))

    try:
        yield sell
    finally:
        await engine.dispose()


@asynccontextmanager
async def in_django(url, work):
    async with django_database(url) as alias:

        def sell(order: Order) -> None:
            with amends.django.atomic(alias), connections[alias].cursor() as cursor:
                work(SimpleNamespace(execute=cursor.execute, savepoint=lambda: transaction.atomic(alias)))

        yield sell


@asynccontextmanager
async def without_barrier(url, work):
    engine = create_engine(url)

    def sell(order: Order) -> None:
        with sessionmaker(engine).begin() as session:
            work(of_session(session))

    try:
        yield sell
    finally:
        engine.dispose()


def service_of(handler):
    service = Service("statements.Office", guarantee=Guarantee.KEY)
    return service, service.step(handler)


def sell(order: Order) -> None:
    """Stands for each world's handler in the definition."""


SALE = Saga("sale", input=Order, timeout=timedelta(minutes=2))
SALE.pivot("sell", service_of(sell)[1](SALE.input))


@contextmanager
def connected(url):
    engine = create_engine(url)
    with engine.begin() as connection:
        yield connection
    engine.dispose()


def matrix_of(url, opened, work):
    def check(end):
        with connected(url) as connection:
            count = connection.scalar(text("SELECT count(*) FROM sold"))
        assert count or not isinstance(end, Committed), "committed without the sale"

    @asynccontextmanager
    async def world():
        with connected(url) as connection:
            barrier.TABLES.create_all(connection)
            for table in ("sold", "audit"):
                connection.execute(text(f"CREATE TABLE IF NOT EXISTS {table} (seats integer)"))
            for table in ("sold", "audit", "amends_barrier"):
                connection.execute(text(f"DELETE FROM {table}"))
        async with opened(url, work) as handler:
            yield SimpleNamespace(participants=lambda: {"office": [service_of(handler)[0]]}, check=check)

    return FaultMatrix(SALE, input=Order(), world=world)


@pytest.fixture
def sqlite_database(tmp_path):
    return f"sqlite:///{tmp_path}/office.db"


@pytest.mark.parametrize("opened", [in_sync_session, in_async_session, in_django, without_barrier])
def test_a_swallowed_error_is_found(sqlite_database, opened):
    (finding,) = matrix_of(sqlite_database, opened, swallows).run(SOLD_FAILS).findings
    assert finding.startswith(NOT_SOLD)


@pytest.mark.parametrize("opened", [in_sync_session, in_async_session, in_django])
def test_postgresql_aborts_the_transaction_or_the_savepoint(postgres_database, opened):
    """The barrier cannot commit an aborted transaction, so only a savepoint lets the step report a false success."""
    matrix = matrix_of(postgres_database, opened, swallows)
    assert [case.name for case in matrix.cases() if "OperationalError" in case.name] == [SOLD_FAILS]
    aborted = matrix.run(SOLD_FAILS)
    assert aborted.met
    assert aborted.findings == ()
    assert "sell/action #2 SUCCEEDED" in aborted.timeline
    (finding,) = matrix_of(postgres_database, opened, swallows_in_a_savepoint).run(aborted.case).findings
    assert finding.startswith(NOT_SOLD)


def test_postgresql_without_a_barrier_commits_nothing_in_silence(postgres_database):
    (finding,) = matrix_of(postgres_database, without_barrier, swallows).run(SOLD_FAILS).findings
    assert finding.startswith(NOT_SOLD)


@pytest.mark.parametrize("opened", [in_sync_session, in_async_session, in_django])
def test_optional_work_in_a_savepoint_passes(sqlite_database, opened):
    matrix = matrix_of(sqlite_database, opened, skips_only_the_audit)
    cases = [case for case in matrix.cases() if "OperationalError" in case.name]
    assert [case.name for case in cases] == [SOLD_FAILS, AUDIT_FAILS]
    for result in map(matrix.run, cases):
        assert result.met
        assert result.findings == ()
        assert result.warnings == ()


def test_the_statements_of_a_marked_dependency_do_not_fail(sqlite_database):
    def work(database):
        with_failure_points(swallows)(database)
        database.execute(AUDIT)

    cases = matrix_of(sqlite_database, without_barrier, work).cases()
    assert [case.name for case in cases if "OperationalError" in case.name] == [AUDIT_FAILS]


def test_a_world_that_cannot_restart_after_a_crash_before_the_commit_is_reported(sqlite_database):
    usual = matrix_of(sqlite_database, in_sync_session, swallows)

    @asynccontextmanager
    async def starts_once():
        async with usual.world() as world:
            yield SimpleNamespace(participants=[world.participants()].pop, check=world.check)

    with pytest.raises(CoordinatorFailedError, match="IndexError"):
        FaultMatrix(SALE, input=Order(), world=starts_once).run("sale/sell/action/participant-dies-before-commit")


@pytest.mark.parametrize(
    ("sql", "name"),
    [
        ('UPDATE "tenant_7"."hall" SET sold = 1', "UPDATE:hall"),
        ("insert or replace into hall values (1)", "INSERT:hall"),
        ("REPLACE INTO hall VALUES (1)", "REPLACE:hall"),
        ("MERGE INTO hall USING sale ON true WHEN MATCHED THEN UPDATE SET sold = 1", "MERGE:hall"),
        ("/* update the cache */ DELETE FROM `hall`", "DELETE:hall"),
        ("SELECT count(*)\nFROM (SELECT seat FROM hall) AS seats", "SELECT:hall"),
        ("WITH free AS (SELECT 1 FROM hall) UPDATE seat SET sold = 1", "SELECT:hall"),
        ("SELECT set_config('lock_timeout', '1s', true)", None),
        ("UPDATE public.amends_barrier SET state = 'done'", None),
        ("SAVEPOINT one", None),
    ],
)
def test_a_statement_is_named_by_its_verb_and_first_table(sql, name):
    assert point_name(sql) == name
