"""A caller that waits for a saga inside a transaction on PostgreSQL is told why the saga's step gets no lock."""

import logging
from contextlib import contextmanager, nullcontext
from datetime import timedelta

import pytest
from django.db import connections, transaction
from sqlalchemy import text

from amends import Committed, Retry, Saga, SyncSagaClient, embedded
from tests.support.barrier.declared_step import Sale, declared_service, sell_ticket
from tests.support.barrier.django_participant import DjangoSession, django_database_at
from tests.support.django_app import in_thread
from tests.support.waiting import eventually_blocking

pytestmark = pytest.mark.slow


@pytest.fixture
async def database(empty_postgres):
    async with django_database_at(empty_postgres) as database:
        yield database


async def run_view(database, tmp_path, view, body, **options):
    """Call `view` in a thread, with a client and a saga whose only step runs `body`."""
    service, sell = declared_service(database, body)
    sale = Saga("sale", input=Sale)
    sale.step("sell", sell(sale.input), **options)
    async with embedded(f"sqlite:///{tmp_path}/sagas.db", services=[service]) as sagas:
        with SyncSagaClient(sagas.target) as client:
            await in_thread(lambda: view(client, sale))


def warnings(caplog, logger):
    return [record for record in caplog.records if record.name == logger and record.levelno == logging.WARNING]


@contextmanager
def without_autocommit(alias):
    transaction.set_autocommit(False, alias)
    yield
    connections[alias].close()


@pytest.mark.parametrize(
    ("block", "count"),
    [
        pytest.param(transaction.atomic, 1, marks=pytest.mark.provokes("wait-in-transaction")),
        (without_autocommit, 1),
        (nullcontext, 0),
    ],
)
async def test_waits_in_a_transaction_are_warned_of_once(database, tmp_path, caplog, block, count):
    def view(client, sale):
        with block(database.sessions):
            handle = client.start(sale, Sale())
            assert "non_atomic_requests" not in caplog.text
            assert isinstance(handle.wait(), Committed)
            assert isinstance(client.run(sale, Sale()), Committed)

    await run_view(database, tmp_path, view, sell_ticket)
    assert caplog.text.count("non_atomic_requests") == count


async def test_step_that_waits_for_its_callers_row_names_the_table(database, tmp_path, caplog):
    def rename(session):
        session.execute(text("UPDATE effect SET name = 'sold'"))

    def view(client, sale):
        session = DjangoSession(database.sessions)
        sell_ticket(session)
        with transaction.atomic(database.sessions):
            rename(session)
            handle = client.start(sale, Sale())
            eventually_blocking(lambda: 'in relation "effect"' in caplog.text, what="the driver's error is logged")
        assert isinstance(handle.wait(), Committed)

    retry = Retry(total_timeout=timedelta(seconds=3))
    await run_view(database, tmp_path, view, rename, timeout=timedelta(seconds=2), retry=retry)
    (report,) = warnings(caplog, "amends.barrier")
    assert "ATOMIC_REQUESTS" in report.getMessage()
