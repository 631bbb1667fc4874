"""A node that freezes within a statement can be fenced, although no PostgreSQL timeout runs there."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest
from sqlalchemy import text

from amends_coordinator.ledger.sql import membership
from amends_coordinator.ledger.sql.ledger import SqlLedger
from amends_coordinator.ports.ledger import LedgerUnavailableError
from tests.support.ledger.proxy import SYNC, PostgresProxy
from tests.support.ledger.sagas import NODE, after, plan_of
from tests.support.ledger.servers import FaultyDialect, ask, operator
from tests.support.waiting import eventually, pause

pytestmark = [pytest.mark.slow, pytest.mark.timeline]

LEASE_S = 1.0
FREEZES = {
    "before the Sync of a pipeline": ("SELECT 'freeze', CAST(:size AS integer)", len(SYNC)),
    "within a large request": ("SELECT 'freeze', CAST(:size AS integer)", len(SYNC) + 3),
    "within a large response": ("SELECT 'freeze', repeat('x', :size) FROM generate_series(1, 1000)", 0),
}
"""Each statement, and how many of its bytes never reach the server."""


@pytest.fixture
async def open_node():
    async def open_node(url, node):
        ledger = SqlLedger(FaultyDialect(url), retry_timeout_s=0.1)
        await ledger.open(node, plans=plan_of, lease_s=LEASE_S)
        cleanup.push_async_callback(ledger.abandon)
        return ledger

    async with AsyncExitStack() as cleanup:
        yield open_node


@pytest.mark.parametrize("freeze", FREEZES)
async def test_node_that_froze_within_a_statement_is_fenced(postgres_ledger, open_node, monkeypatch, freeze):
    """L1: its transaction has locked its row. Behind a pooler or a Unix socket, no TCP timeout ends it either."""
    statement, withheld_bytes = FREEZES[freeze]

    def heartbeat(connection, *_):
        connection.execute(text("SET LOCAL tcp_user_timeout = 0"))
        connection.execute(text(statement), {"size": 1 << 20})

    monkeypatch.setattr(membership, "heartbeat", heartbeat)
    async with PostgresProxy.running(postgres_ledger) as proxy:
        frozen = await open_node(proxy.url, NODE)
        peer = await open_node(postgres_ledger, "peer")
        suspect = (await peer.cluster()).members[0]
        proxy.freeze_at(b"'freeze'", withheld_bytes=withheld_bytes)
        writing = asyncio.create_task(frozen.heartbeat(after(1)))
        await proxy.frozen.wait()
        writing.cancel()

        async with asyncio.timeout(20):
            while ask(postgres_ledger, "SELECT node_id FROM node WHERE fenced") != [(NODE,)]:
                with suppress(LedgerUnavailableError):
                    await peer.fence(suspect)
                await pause()


async def test_fencing_ends_no_session_of_an_operator(postgres_ledger, open_node):
    await open_node(postgres_ledger, NODE)
    peer = await open_node(postgres_ledger, "peer")
    suspect = (await peer.cluster()).members[0]
    with operator(postgres_ledger, "SELECT FROM node FOR SHARE") as session:
        idle = "SELECT 1 FROM pg_stat_activity WHERE pid = %s AND state_change < now() - make_interval(secs => %s)"
        pid = session.info.backend_pid
        await eventually(lambda: ask(postgres_ledger, idle, pid, LEASE_S), what="it idles for a lease")
        with pytest.raises(LedgerUnavailableError, match="another database session has locked"):
            await peer.fence(suspect)
        assert session.execute("SELECT 1").fetchall() == [(1,)]
