"""A coordinator and a worker, with the CLI and the console beside them."""

import asyncio
import shlex

import httpx
import pytest
from structlog.testing import capture_logs
from typer.testing import CliRunner

from amends.cli.app import app
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from tests.support.scenarios.billing import worker, world
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.operator_client import OperatorClient


@pytest.fixture(autouse=True)
def healthy_world(monkeypatch):
    world.reset()
    monkeypatch.setattr("amends_coordinator.engine.commands.PIVOT_POLL_DELAYS_S", ())


@pytest.fixture
async def node(tmp_path):
    async with in_process_coordinator(tmp_path) as coordinator, worker(coordinator.address):
        yield coordinator


@pytest.fixture
def operator(node):
    return OperatorClient(node, "s")


@pytest.fixture
def cli(node):
    async def run(command, exit_code=0):
        words = [*shlex.split(command), "--coordinator", node.address]
        with capture_logs():  # the coordinator shares this process's standard output
            result = await asyncio.to_thread(CliRunner().invoke, app, words)
        assert result.exit_code == exit_code, (result.output, result.exception)
        return result.output

    return run


@pytest.fixture
async def browser(node):
    async with (
        serve_console(Config(coordinator=node.address, port=0)) as url,
        httpx.AsyncClient(base_url=url, trust_env=False, timeout=30, follow_redirects=True) as http,
    ):
        yield http
