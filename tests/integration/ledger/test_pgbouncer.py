"""The ledger behind a real PgBouncer."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import psycopg
import pytest

from amends_coordinator.ledger.factory import open_ledger, upgrade
from amends_coordinator.ports.ledger import LedgerLockedError, LedgerUnavailableError, NodeFencedError
from tests.support.ledger.rigs import assert_round_trip
from tests.support.ledger.sagas import NODE, after, plan_of
from tests.support.ledger.servers import ask, open_server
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
        assert session_states(url, 2) == clean[:2]
        await ledger.close()
        assert session_states(url, 3) == clean


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["transaction", "session"])
async def test_lock_is_exclusive_and_released(postgres, postgres_ledger, mode):
    """S7: only one coordinator at a time uses the ledger."""
    with pgbouncer(postgres, postgres_ledger, mode=mode) as url:
        first, _ = await open_server(url)
        second = open_ledger(url)
        with pytest.raises(LedgerLockedError):
            await second.open("node-2", plans=plan_of)
        await first.close()
        await second.open("node-2", plans=plan_of)
        await assert_round_trip(second, owner="node-2")
        await second.close()


async def test_lost_lock_is_detected(postgres, postgres_ledger):
    """S7: PgBouncer does not hide the end of the server session that held the lock."""
    with pgbouncer(postgres, postgres_ledger) as url:
        ledger, _ = await open_server(url)

        async def send_heartbeats():
            while True:
                await ledger.heartbeat(after(1))

        ask(postgres_ledger, "SELECT pg_terminate_backend(pid, 5000) FROM pg_locks WHERE locktype = 'advisory'")
        with pytest.raises(NodeFencedError, match="lost the lock"):
            await asyncio.wait_for(send_heartbeats(), 30)
        await ledger.close()


async def test_statement_pooling_is_refused(postgres, postgres_ledger):
    with (
        pgbouncer(postgres, postgres_ledger, mode="statement") as url,
        pytest.raises(LedgerUnavailableError, match="statement pooling"),
    ):
        await open_server(url)
