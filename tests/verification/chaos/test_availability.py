"""Clients see no error during a rolling restart or a failover of the primary."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from amends import Committed, SagaClient
from tests.support.generated.declared import start
from tests.support.generated.evidence import Evidence
from tests.support.generated.scenario import Saga, Step
from tests.support.postgres import NOT_TESTED, find_package
from tests.verification.chaos.audit import audit
from tests.verification.chaos.load import running_load
from tests.verification.chaos.system import running_system

pytestmark = [pytest.mark.exhaustive, pytest.mark.crash, pytest.mark.timeout(240)]


@pytest.fixture
async def system(tmp_path):
    async with running_system(tmp_path, find_package() or pytest.skip(NOT_TESTED), lease_s=10) as running:
        yield running


async def test_rolling_restart_under_load(system):
    """S12: no client gets an error, and no healthy saga rolls back."""
    async with running_load(system, rate=6) as load:
        for node in system.nodes.values():
            await load.progress(10)
            assert await node.stop() == 0
            assert await system.query("SELECT count(*) FROM node WHERE NOT released") == [(2,)]
            await node.start()
        await load.progress(10)
    assert await audit(system, load) == []


async def test_primary_failover_loses_nothing_acknowledged(system):
    """S11: the primary dies while commits wait for the standby. The failover fences no node."""
    outage = timedelta(minutes=2)  # On a busy machine, the failover takes longer than a client retries by default.
    async with (
        running_load(system, rate=15, unavailable_timeout=outage) as load,
        SagaClient(system.target, unavailable_timeout=outage) as client,
    ):
        # The load repeats these starts. `started_at` is part of the input, so it must not change.
        saga = Saga("plain", (Step("a"),))
        now = datetime.now(UTC)
        first, unreplicated = (Evidence(name, saga, started_at=now) for name in ("first", "unreplicated"))

        await start(client, first)  # registers the definition
        load.add(first)
        await load.progress(10)
        with system.standby.frozen():
            starting = asyncio.create_task(start(client, unreplicated))
            await system.until("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep' HAVING count(*) >= 3")
            assert not starting.done()
            await asyncio.to_thread(system.primary.kill)

        await system.fail_over()
        assert isinstance(await (await starting).wait(), Committed)

        load.add(unreplicated)
        await load.progress(10)

    assert await audit(system, load) == []
    assert await system.query("SELECT fenced FROM node") == [(False,)] * 3
    assert system.streamed_count > 0
