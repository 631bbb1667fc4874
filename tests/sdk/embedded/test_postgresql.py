"""Several nodes on one ledger, and the move to a separate coordinator."""

import asyncio
from contextlib import AsyncExitStack

import psycopg
import pytest
from opentelemetry.instrumentation.utils import is_instrumentation_enabled

import amends
from amends import Committed, Compensated, EmbeddedError, ParticipantServer, SagaClient
from amends_coordinator import bootstrap
from tests.sdk.embedded.shared_ledger import separate_coordinator, sql
from tests.sdk.embedded.shop import BOUND, QUICK, SERVICES, Order, announce, approve, calls, mail, stock
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def embed(url, services=SERVICES, **options):
    return amends.embedded(url, services=services, settings=QUICK, **options)


@pytest.mark.parametrize("database", ["url", "postgres_database"])
async def test_running_saga_moves_to_a_separate_coordinator(request, database):
    """S4: the same URL finds the ledger, and participants with names of their own undo the embedded step."""
    url = request.getfixturevalue(database)
    async with embed(url) as client:
        await client.start(approve, Order(), saga_id="moved")
        await eventually(lambda: calls, what="the first step")
    await asyncio.to_thread(bootstrap.migrate, url)
    async with separate_coordinator(url) as address, AsyncExitStack() as stack:
        for name, service in zip(("stock", "payments"), SERVICES, strict=True):
            server = ParticipantServer(name, coordinator=address, capacity=1)
            server.add(service)
            await (await stack.enter_async_context(server)).announced()

        client = await stack.enter_async_context(SagaClient(address))
        await client.signal("moved", "approval", Order("declined"))
        assert isinstance(await client.handle(approve, "moved").wait(BOUND), Compensated)

    assert calls == ["reserve moved", "release moved"]
    if database != "url":
        assert sql(url, "SELECT schemaname FROM pg_tables WHERE tablename = 'saga'") == [("amends_ledger",)]


async def test_only_versions_of_one_application_share_a_ledger(postgres_ledger):
    url = postgres_ledger
    async with embed(url):
        for options in ({"services": [mail]}, {"services": [stock, mail]}, {"services": []}, {"name": "other"}):
            with pytest.raises(EmbeddedError, match=r"embedded\.Payments.*its own database"):
                await embed(url, **options).__aenter__()

        with pytest.raises(bootstrap.LedgerError, match="Stop all processes of that application"):
            await separate_coordinator(url).__aenter__()

        assert sql(url, "SELECT count(*) FROM participant_instance") == [(0,)]

    async with separate_coordinator(url):
        with pytest.raises(EmbeddedError, match=r"separate coordinator.*SagaClient"):
            await embed(url).__aenter__()
    assert sql(url, "SELECT schemaname FROM pg_tables WHERE tablename = 'saga'") == [("public",)]


async def test_killed_node_of_another_application_only_delays_a_start(postgres_ledger):
    async with embed(postgres_ledger, [mail]):
        pass
    sql(postgres_ledger, "UPDATE node SET fenced = false, released = false, heartbeat_time = now(), lease_us = 500000")
    async with embed(postgres_ledger):
        assert sql(postgres_ledger, "SELECT count(*) FROM node WHERE NOT fenced") == [(1,)]


async def test_new_version_takes_a_saga_that_the_old_version_cannot_run(postgres_ledger):
    async with embed(postgres_ledger) as old:
        async with embed(postgres_ledger, [*SERVICES, mail]) as new:
            await new.start(announce, Order(), saga_id="handed-over")
        await old.start("announce", Order(), saga_id="by-name")
        for saga_id in ("handed-over", "by-name"):
            await old.signal(saga_id, "approval", Order())
        await eventually(
            lambda: sql(postgres_ledger, "SELECT count(*) FROM intent WHERE step = 'notify'") == [(2,)],
            what="the old version holds both sagas",
        )
        async with embed(postgres_ledger, [*SERVICES, mail]):
            for saga_id in ("handed-over", "by-name"):
                assert isinstance(await old.handle(announce, saga_id).wait(BOUND), Committed)

    assert sorted(calls) == ["notify by-name", "notify handed-over"]


async def test_ledger_statements_are_hidden_from_instrumentation(postgres_database, monkeypatch):
    traced = []
    execute = psycopg.Cursor.execute

    def recording(*args, **kwargs):
        traced.append(is_instrumentation_enabled())
        return execute(*args, **kwargs)

    monkeypatch.setattr(psycopg.Cursor, "execute", recording)
    async with embed(postgres_database) as client:
        await client.start(approve, Order())
        started = len(traced)
        await eventually(lambda: len(traced) > started + 50, what="sweeps and heartbeats")
    assert not any(traced)
