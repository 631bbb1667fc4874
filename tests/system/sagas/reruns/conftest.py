"""An application that embeds its ledger, with the CLI and the console beside it."""

import asyncio
from functools import partial

import httpx
import pytest
from typer.testing import CliRunner

import amends
from amends.cli.app import app
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from tests.system.sagas.reruns.shop import provider, shop


@pytest.fixture(autouse=True)
def provider_is_down():
    provider.reset()


@pytest.fixture
def ledger_url(request, tmp_path):
    if getattr(request, "param", "") == "postgresql":
        return request.getfixturevalue("postgres_database")
    return f"sqlite:///{tmp_path}/ledger.db"


@pytest.fixture
async def client(ledger_url):
    async with amends.embedded(ledger_url, services=[shop]) as embedded:
        yield embedded


@pytest.fixture
def run_cli():
    async def run(client, command, *arguments, exit_code=0):
        reason = ["--reason", "it is back"] if command == "rerun" else []
        words = ["saga", command, *arguments, *reason, "--coordinator", client.target]
        result = await asyncio.to_thread(CliRunner().invoke, app, words)
        assert result.exit_code == exit_code, result.output
        return result.output

    return run


@pytest.fixture
def cli(run_cli, client):
    return partial(run_cli, client)


@pytest.fixture
async def browser(client):
    async with (
        serve_console(Config(coordinator=client.target, port=0)) as url,
        httpx.AsyncClient(base_url=url, trust_env=False, timeout=30, follow_redirects=True) as http,
    ):
        yield http
