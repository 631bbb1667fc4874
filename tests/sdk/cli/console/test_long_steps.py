"""What the console and the CLI show of a long step."""

import asyncio
import html
from dataclasses import dataclass
from datetime import timedelta

import httpx
import pytest
from typer.testing import CliRunner

import amends
from amends import Saga, Service, current_step
from amends.cli.app import app
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from tests.sdk.cli.console.site import MARKUP
from tests.support.waiting import pause

pytestmark = [pytest.mark.console, pytest.mark.slow]

CLEAR_SCREEN = "\x1b[2J"
CHECKPOINT = "a private cursor"


@dataclass
class Order:
    progress: str


hosting = Service("console_long_steps.Hosting", barrier=False)


@hosting.step(heartbeat=timedelta(seconds=3), compensation=False)
async def restore(order: Order) -> None:
    step = current_step()
    if step.attempt == 1:
        raise ConnectionError
    while True:
        step.report(order.progress, checkpoint=CHECKPOINT)
        await pause()


provision = Saga("provision", input=Order)
provision.step("restore", restore(provision.input))


@pytest.fixture
async def client(tmp_path):
    async with amends.embedded(f"sqlite:///{tmp_path}/ledger.db", services=[hosting]) as embedded:
        yield embedded


@pytest.fixture
async def web(client):
    async with (
        serve_console(Config(coordinator=client.target, port=0)) as url,
        httpx.AsyncClient(base_url=url, trust_env=False, timeout=60) as http,
    ):
        yield http


async def start_restore(client, progress):
    handle = await client.start(provision, Order(progress), saga_id="s")
    async with asyncio.timeout(60):
        while not any(intent.progress for intent in (await handle.get()).intents):
            await pause()
    return handle


async def test_page_shows_the_report_as_text_and_a_stop_as_no_failure(client, web):
    handle = await start_restore(client, MARKUP)
    running = (await web.get("/sagas/s")).text
    listed = (await web.get("/sagas")).text

    await handle.abort("the customer cancelled")
    await handle.wait()
    ended = (await web.get("/sagas/s")).text

    assert MARKUP not in running
    assert f"Progress: {MARKUP}" in html.unescape(running)
    assert "running restore" in listed  # The failure of its first attempt is over.
    assert "stopped on request" in ended
    assert "Progress:" not in ended


async def test_cli_shows_the_report_escaped_and_never_the_checkpoint(client):
    await start_restore(client, f"chunk 3{CLEAR_SCREEN}")

    def run(*options):
        return CliRunner().invoke(app, ["saga", "get", "s", "--coordinator", client.target, *options]).stdout

    shown = await asyncio.to_thread(run)
    as_json = await asyncio.to_thread(run, "--json")

    assert "progress: chunk 3" in shown
    assert CLEAR_SCREEN not in shown
    assert "chunk 3" in as_json
    assert "checkpoint" not in as_json
    assert CHECKPOINT not in shown + as_json
