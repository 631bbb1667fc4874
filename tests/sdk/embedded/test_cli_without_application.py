"""The CLI reads a ledger that no application runs."""

import asyncio
import json
import shutil
from pathlib import Path

import httpx
import pytest
from typer.testing import CliRunner

import amends
from amends._embedded.ledger_reader import read_ledger
from amends.cli.app import app
from amends.cli.console.config import Config
from amends.cli.console.pages import sagas as saga_pages
from amends.cli.console.server import serve_console
from tests.sdk.embedded.shop import BOUND, SERVICES, Order, approve, calls, files_in
from tests.support.waiting import eventually, pause

READS = [
    "saga list",
    "saga list --stalled-for 1s",
    "saga count",
    "saga get waiting",
    "definition list",
    "definition get approve",
    "deadletter list",
    "participant list",
    "participant queues",
    "hold list",
    "whoami",
]


def cli(url, command):
    return asyncio.to_thread(CliRunner().invoke, app, [*command.split(), "--coordinator", url], catch_exceptions=False)


async def start_waiting(client):
    handle = await client.start(approve, Order("visa"), saga_id="waiting")
    await eventually(lambda: calls, what="the first step")
    return handle


def contents(folder):
    """Readers take their locks in SQLite's shared-memory file."""
    return {path.name: path.name.endswith("-shm") or path.read_bytes() for path in files_in(folder)}


@pytest.mark.slow
@pytest.mark.parametrize("state", ["stopped", "crashed"])
async def test_commands_read_the_ledger_and_change_no_file(tmp_path, sockets, monkeypatch, state):
    (tmp_path / "stopped").mkdir()
    async with amends.embedded(f"sqlite:///{tmp_path}/stopped/a #1.db", services=SERVICES) as client:
        await start_waiting(client)
        shutil.copytree(tmp_path / "stopped", tmp_path / "crashed")
    url = f"sqlite:///{tmp_path}/{state}/a #1.db"
    before = contents(tmp_path / state)
    monkeypatch.setenv("AMENDS_START_HELD", "true")
    for command in READS:
        result = await cli(url, command)
        assert result.exit_code == 0, result.output
        assert result.stderr.count("read-only") == 1, result.output

    assert json.loads((await cli(url, "saga get waiting --json")).stdout)["input"]["card"] == "visa"
    for command in ("saga abort waiting --reason test", "saga start approve --input {}"):
        result = await cli(url, command)
        assert result.exit_code == 1
        assert "Start the application" in result.stderr

    assert contents(tmp_path / state) == before
    assert calls == ["reserve waiting"]
    assert files_in(sockets) == []


@pytest.mark.slow
@pytest.mark.parametrize("database", ["url", "postgres_database"])
async def test_reading_does_not_disturb_an_application_elsewhere(request, database, sockets, monkeypatch):
    url = request.getfixturevalue(database)
    async with amends.embedded(url, services=SERVICES) as client:
        handle = await start_waiting(client)
        monkeypatch.setenv("AMENDS_SOCKET_DIR", str(Path(sockets, "other")))
        nodes = json.loads((await cli(url, "node list --all --json")).stdout)["nodes"]
        assert [node["fenced"] for node in nodes] == [False]
        watching = asyncio.create_task(cli(url, "saga watch waiting"))
        await eventually(lambda: files_in(Path(sockets, "other")), what="the reader's socket")
        await handle.signal("approval", Order())
        await handle.result(BOUND)
        assert (await watching).exit_code == 0


@pytest.mark.parametrize(
    ("content", "message"), [(None, "there is no ledger"), (b"", "has no ledger"), (b"x" * 999, "not a SQLite")]
)
async def test_wrong_file_is_named_and_left_alone(url, tmp_path, content, message):
    if content is not None:
        (tmp_path / "sagas.db").write_bytes(content)
    before = contents(tmp_path)
    result = await cli(url, "saga list")
    assert result.exit_code == 1
    assert message in result.stderr
    assert contents(tmp_path) == before


@pytest.mark.slow
async def test_encrypted_ledger_needs_its_key(url, tmp_path, monkeypatch):
    (tmp_path / "keys").write_text(CliRunner().invoke(app, ["key", "create"]).stdout)
    async with amends.embedded(url, services=SERVICES, settings={"encryption_key_file": f"{tmp_path}/keys"}) as client:
        await start_waiting(client)
    assert "AMENDS_ENCRYPTION_KEY_FILE" in (await cli(url, "saga list")).stderr
    monkeypatch.setenv("AMENDS_ENCRYPTION_KEY_FILE", f"{tmp_path}/keys")
    assert "visa" in (await cli(url, "saga get waiting --json")).stdout


@pytest.mark.slow
async def test_console_reads_the_ledger_until_the_application_is_back(url, monkeypatch):
    monkeypatch.setattr(saga_pages, "PAGE_SIZE", 1)
    async with amends.embedded(url, services=SERVICES) as client:
        await start_waiting(client)
        await client.start(approve, Order("visa"))
    async with (
        read_ledger(url) as reader,
        serve_console(Config(coordinator=amends.embedded_address(url), reader=reader, port=0)) as console,
        httpx.AsyncClient(base_url=console, trust_env=False, timeout=60) as http,
    ):
        assert (await http.get("/")).status_code == 200
        page = (await http.get("/sagas/waiting")).text
        assert "approval" in page
        assert "/abort" not in page
        assert "2 sagas match" in (await http.get("/sagas?definition=approve")).text

        async with amends.embedded(url, services=SERVICES), asyncio.timeout(30):
            while "/abort" not in (await http.get("/sagas/waiting")).text:
                await pause()
