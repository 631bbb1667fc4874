"""The ledger behind a real PgBouncer."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import psycopg
import pytest

from amends_coordinator.ledger.factory import open_ledger, upgrade
from amends_coordinator.ports.ledger import LedgerUnavailableError, NodeFencedError
from tests.support.ledger.sagas import NODE, after, plan_of
from tests.support.ledger.servers import ask, open_server
from tests.support.ledger.storage import assert_round_trip
from tests.support.pgbouncer import pgbouncer

pytestmark = pytest.mark.infrastructure

SESSION_STATE = """
SELECT name, setting FROM pg_settings
UNION ALL SELECT name, statement FROM pg_prepared_statements
UNION ALL SELECT locktype, mode FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()
"""


def session_states(url, count):
    """Occupy `count` server connections at once and return the state of each."""
    with ExitStack() as stack:
        clients = [stack.enter_context(psycopg.connect(url, application_name="app")) for _ in range(count)]
        return [dict(client.execute(SESSION_STATE)) for client in clients]


@pytest.mark.slow
async def test_transaction_pooling_leaves_no_session_state(postgres, postgres_database):
    ask(postgres_database, f"ALTER DATABASE {postgres_database.rpartition('/')[2]} SET DateStyle = 'SQL, DMY'")
    with pgbouncer(postgres, postgres_database, pool_size=3) as url:
        clean = session_states(url, 3)
        upgrade(url, schema="amends")
        ask(url, "CREATE TEMPORARY TABLE saga (id integer)")
        ledger = open_ledger(url, schema="amends")
        await ledger.open(NODE, plans=plan_of)
        for number in range(8):  # By default psycopg prepares a statement after five executions.
            await asyncio.gather(*(assert_round_trip(ledger, f"{name}-{number}") for name in "ab"))
        assert session_states(url, 3) == clean
        await ledger.close()
        assert session_states(url, 3) == clean


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "pool_size"), [("transaction", 1), ("session", 10)])
async def test_nodes_share_the_pool_and_fence_each_other(postgres, postgres_ledger, mode, pool_size):
    """S7: no node pins a server connection, so one is enough for transaction pooling."""
    with pgbouncer(postgres, postgres_ledger, mode=mode, pool_size=pool_size) as url:
        first, _ = await open_server(url)
        second = open_ledger(url)
        await second.open("node-2", plans=plan_of)
        await asyncio.gather(assert_round_trip(first, "a"), assert_round_trip(second, "b", owner="node-2"))
        assert await second.fence((await second.cluster()).members[0])
        with pytest.raises(NodeFencedError):
            await first.heartbeat(after(1))
        await first.close()
        await second.close()


async def test_statement_pooling_is_refused(postgres, postgres_ledger):
    with (
        pgbouncer(postgres, postgres_ledger, mode="statement") as url,
        pytest.raises(LedgerUnavailableError, match="statement pooling"),
    ):
        await open_server(url)
