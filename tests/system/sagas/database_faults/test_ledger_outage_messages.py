"""While the ledger is down, everything that has two addresses names the ledger."""

import asyncio
from contextlib import AsyncExitStack

import httpx
import pytest
from typer.testing import CliRunner

from amends import CoordinatorUnavailableError, ParticipantServer
from amends._client.rpc.transport import Timeouts, Transport
from amends.cli.app import app
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from tests.support.ledger.proxy import PostgresProxy
from tests.support.ports import CLOSED_ADDRESS
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import eventually
from tests.system.sagas.locks.desk import desk

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

CAUSE = "the ledger is unavailable"


@pytest.fixture(params=[2, 1], ids=["both-nodes-run", "one-node-is-down"])
async def target(request, tmp_path, postgres_ledger):
    """Two addresses of a ledger that has just gone down."""
    async with PostgresProxy.running(postgres_ledger) as proxy, AsyncExitStack() as nodes:
        addresses = [CLOSED_ADDRESS, CLOSED_ADDRESS]
        for number in range(request.param):
            node = await nodes.enter_async_context(in_process_coordinator(tmp_path, ledger_url=proxy.url))
            addresses[number] = node.address
        proxy.is_down = True
        proxy.disconnect()
        yield ",".join(addresses)
        proxy.is_down = False


async def list_sagas(target):
    return await asyncio.to_thread(CliRunner().invoke, app, ["saga", "list", "--coordinator", target])


async def test_every_client_names_the_ledger(target, caplog):
    """Concurrent calls matter: the first error causes a failover, which cancels the others."""
    transport = Transport(target, Timeouts(unavailable_s=0))
    errors = await asyncio.gather(*(transport.get(f"s-{number}") for number in range(20)), return_exceptions=True)
    await transport.close()
    assert {(type(error), error.reason) for error in errors} == {(CoordinatorUnavailableError, "LEDGER_UNAVAILABLE")}

    async with (
        serve_console(Config(coordinator=target, port=0)) as url,
        httpx.AsyncClient(base_url=url, trust_env=False, timeout=30) as http,
    ):
        for _ in range(3):
            page = (await http.get("/")).text
            assert "<h1>Ledger unavailable</h1>" in page
            assert CAUSE in page

    for _ in range(4):  # each command tries the addresses in a random order
        result = await list_sagas(target)
        assert "Check the coordinator's database" in result.output
        assert "amends dev" not in result.output

    participant = ParticipantServer("desk", coordinator=target)
    participant.add(desk)
    async with participant:
        await eventually(lambda: "check the coordinator's database" in caplog.text, what="the participant warns")
    assert "amends dev" not in caplog.text


async def test_a_cluster_without_a_running_node_is_not_sent_to_amends_dev():
    result = await list_sagas(f"{CLOSED_ADDRESS},{CLOSED_ADDRESS}")
    assert "check the address, the nodes and their ledger" in result.output
    assert "amends dev" not in result.output
