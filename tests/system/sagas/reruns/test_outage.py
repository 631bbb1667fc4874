"""The repair of an outage with real processes: a coordinator on an encrypted ledger, and the `amends` command."""

import asyncio
import sqlite3
import sys
from contextlib import closing

import pytest
from typer.testing import CliRunner

from amends import Committed, ParticipantServer, SagaClient
from amends.cli.app import app
from tests.support.processes import spawn_async
from tests.support.scenarios.processes import coordinator
from tests.system.sagas.reruns.shop import ORDER, Order, provider, roll_back, shop

pytestmark = [pytest.mark.scenario, pytest.mark.slow, pytest.mark.timeout(300)]

ORDER_IDS = [f"order-{number}" for number in range(200)]
SECRET = "account-that-the-ledger-must-hide"


@pytest.fixture
async def node(tmp_path):
    key_file = tmp_path / "keys"
    key_file.write_text(CliRunner().invoke(app, ["key", "create"]).output)
    process = coordinator(tmp_path, AMENDS_ENCRYPTION_KEY_FILE=str(key_file))
    await process.start()
    yield process
    await process.kill()


async def rerun_by_filter(address):
    filters = "--definition", "order", "--failure-reason", "PROVIDER_DOWN"
    options = "--reason", "it is back", "--yes", "--coordinator", address
    words = sys.executable, "-m", "amends.cli", "saga", "rerun", *filters, *options
    async with spawn_async(*words, stdout=asyncio.subprocess.PIPE) as command:
        output, _ = await command.communicate()
    assert command.returncode == 0
    return output.decode()


async def test_two_runs_by_filter_start_each_saga_once(node, tmp_path):
    server = ParticipantServer("shop", coordinator=node.address)
    server.add(shop)
    async with server, SagaClient(node.address) as client:
        await server.announced()
        await roll_back(client, *ORDER_IDS, order=Order(SECRET), metadata={"x-tenant": SECRET})
        provider.is_down = False
        assert "200 sagas: 200 started, 0 already rerun, 0 refused" in await rerun_by_filter(node.address)
        assert "200 sagas: 0 started, 200 already rerun, 0 refused" in await rerun_by_filter(node.address)
        rerun_ids = [f"{order_id}~re-run" for order_id in ORDER_IDS]
        for rerun_id in rerun_ids:
            assert isinstance(await client.handle(ORDER, rerun_id).wait(), Committed)
        original = await client.get(ORDER_IDS[0])
        rerun = await client.get(original.rerun_saga_id)
    assert sorted(provider.charged) == sorted(rerun_ids)
    assert (rerun.input, rerun.metadata) == (original.input, {"x-tenant": SECRET})
    assert await node.stop() == 0
    with closing(sqlite3.connect(tmp_path / "ledger.db")) as ledger:
        assert ledger.execute("SELECT count(*) FROM saga").fetchone() == (400,)
    assert not any(SECRET.encode() in path.read_bytes() for path in tmp_path.glob("ledger.db*"))
