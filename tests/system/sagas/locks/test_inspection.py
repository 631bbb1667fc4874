"""A waiter explains itself in the API, the SDK and the CLI."""

import asyncio
import json
import logging
import re
import sqlite3
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import grpc
import psycopg
import pytest
from typer.testing import CliRunner

import amends
from amends import Committed, CompensationFailed, SyncSagaClient, WaitTimeoutError
from amends._client.rpc.notices import Notices
from amends.cli.app import app
from amends.cli.commands import watch
from amends.cli.connection import connect
from amends.cli.render.terminal import console
from amends.cli.render.views import Display, PipeView
from amends.v1.saga_service_pb2 import ListSagasRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from tests.support.waiting import pause
from tests.system.sagas.locks.desk import Go, Job, desk, gated, quick, refusing, start_holder

pytestmark = pytest.mark.slow

TROUBLESHOOTING = Path(__file__).parents[4] / "docs/guides/troubleshooting.md"
ODD = " [red]a=b\x1b[2J"


@pytest.fixture
def url(request, tmp_path):
    if getattr(request, "param", "sqlite") == "sqlite":
        return f"sqlite:///{tmp_path}/ledger.db"
    return request.getfixturevalue("postgres_ledger")


@pytest.fixture
async def client(url):
    async with amends.embedded(url, services=[desk], settings={"sweep_interval_s": 0.1}) as embedded:
        yield embedded


on_each_database = pytest.mark.parametrize("url", ["sqlite", "postgresql"], indirect=True)


async def cli(client, *words, exit_code=0):
    arguments = [*words, "--coordinator", client.target]
    done = await asyncio.to_thread(CliRunner().invoke, app, arguments, catch_exceptions=False)
    assert done.exit_code == exit_code, done.output
    return done.output


async def start_waiter(client, name, *accounts, saga=quick):
    """Return once the saga has its place in the queues, so that it is ahead of later ones."""
    handle = await client.start(saga, Job(name, list(accounts)), saga_id=name)
    while (await client.get(name)).waits_for == "its locks":
        await pause()
    return handle


async def queue_of(client, account, **filters):
    return [saga.saga_id async for saga in client.list(lock=("account", account), **filters)]


@on_each_database
async def test_a_queue_is_listed_in_order_across_pages(client):
    await start_holder(client, "a")
    for name in ("z", "y", "x", "w"):
        await start_waiter(client, name, "a", name)
    assert await queue_of(client, "a", page_size=2) == ["holder", "z", "y", "x", "w"]
    assert await queue_of(client, "a", page_size=1, definition="quick") == ["z", "y", "x", "w"]
    assert await queue_of(client, "y") == ["y"]
    assert await queue_of(client, "A") == []
    assert await queue_of(client, "a", stalled_for=timedelta(microseconds=1), definition="quick") == []

    def list_blocking():
        with SyncSagaClient(client.target) as blocking:
            return [saga.saga_id for saga in blocking.list(lock=("account", "x"))]

    assert await asyncio.to_thread(list_blocking) == ["x"]


async def test_a_name_alone_selects_all_values_and_the_lock_without_one(client):
    nightly = amends.Saga("nightly", input=Job)
    nightly.lock("account")
    nightly.wait_for("go", Go)
    await client.start(nightly, Job("night", []), saga_id="night")
    assert [saga.saga_id async for saga in client.list(lock="account")] == ["night"]
    assert "lock: account  held by this saga" in await cli(client, "saga", "get", "night")

    await start_holder(client, "a")
    await start_waiter(client, "waiter", "a", "b")
    assert [saga.saga_id async for saga in client.list(lock="account", page_size=1)] == ["night", "holder", "waiter"]
    assert "which saga holder has" in await cli(client, "saga", "list", "--lock", "account")


async def test_invalid_filters_are_refused(client):
    await start_holder(client, "a")
    await start_waiter(client, "waiter", "a")
    async with grpc.aio.insecure_channel(client.target) as channel:
        list_sagas = SagaServiceStub(channel).ListSagas
        token = (await list_sagas(ListSagasRequest(lock_name="account", lock_value="a", page_size=1))).next_page_token
        for field, request in (
            ("lock_value", ListSagasRequest(lock_value="a")),
            ("lock_name", ListSagasRequest(lock_name="Account")),
            ("lock_name", ListSagasRequest(lock_name="account", parent_saga_id="holder")),
            ("page_token", ListSagasRequest(lock_name="account", lock_value="b", page_token=token)),
            ("page_token", ListSagasRequest(page_token=token)),
        ):
            with pytest.raises(grpc.aio.AioRpcError, match=field) as raised:
                await list_sagas(request)
            assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT

    for text in ("", "=a", "account="):
        assert "expected NAME=VALUE or NAME" in await cli(client, "saga", "list", "--lock", text, exit_code=2)


async def test_get_and_list_show_each_lock_and_its_holder(client):
    holder = await start_holder(client, ODD)
    await start_waiter(client, "second", ODD, "b")
    third = await start_waiter(client, "third", "b")
    await client.run(refusing, Job("refused", [ODD]), saga_id="refused")
    second = await cli(client, "saga", "get", "second")

    assert r"lock: account= [red]a=b\x1b[2J  held by saga holder" in second
    assert "lock: account=b  free\n" in second
    assert "account=b  free, but saga second gets it first" in await cli(client, "saga", "get", "third")
    assert "never taken" in await cli(client, "saga", "get", "refused")

    listed = await cli(client, "saga", "list", "--lock", f"account={ODD}")
    _, first_row, second_row = listed.splitlines()
    assert first_row.startswith("holder")
    assert second_row.endswith(r"waits for the lock account ' [red]a=b\x1b[2J', which saga holder has")
    assert "\x1b" not in second + listed

    await holder.signal("go", Go())
    await third.wait()
    assert "lock: account=b  released" in await cli(client, "saga", "get", "third")


async def test_watch_follows_a_lock_from_holder_to_holder(client, capsys, monkeypatch):
    monkeypatch.setattr(watch, "POLL_INTERVAL_S", 0.02)
    await start_holder(client, "a")
    await start_waiter(client, "second", "a", saga=gated)
    await start_waiter(client, "third", "a")
    view = PipeView(console(), Display())
    async with connect(client.target) as api:
        async for saga in watch._changes(api, "third"):
            view.show_saga(saga)
            if saga.locks[0].holder_saga_id in ("holder", "second"):
                await client.signal(saga.locks[0].holder_saga_id, "go", Go())

    events = re.findall(r"which saga \w+ has|got its locks|COMMITTED", capsys.readouterr().out)
    assert events == ["which saga holder has", "which saga second has", "got its locks", "COMMITTED"]


async def test_a_dead_letter_counts_its_waiters_and_a_waiter_names_it(client, caplog):
    assert isinstance(await client.run(quick, Job("stuck", ["secret"], fails=True), saga_id="s"), CompensationFailed)
    first = await start_waiter(client, "first", "secret")
    assert "1 saga waits for its locks" in await cli(client, "deadletter", "list")

    await start_waiter(client, "second", "secret")
    assert "2 sagas wait for its locks" in await cli(client, "saga", "get", "s")
    with pytest.raises(WaitTimeoutError, match="it waits for the lock account 'secret', which saga s has"):
        await first.wait(timedelta(milliseconds=10))

    caplog.clear()
    with caplog.at_level(logging.WARNING, "amends.client"):
        await Notices(client.get).check("first")
    assert "saga 'first' waits for the lock account, whose holder is blocked: saga 's' needs an operator" in caplog.text
    assert "secret" not in caplog.text


@pytest.mark.parametrize("depth", [1, 2])
async def test_a_parent_names_the_descendant_that_waits_for_a_lock(client, caplog, depth):
    await client.run(quick, Job("stuck", ["secret"], fails=True), saga_id="s")
    saga = quick
    for level in range(depth):
        parent = amends.Saga(f"parent-{level}", input=Job)
        parent.pivot("job", saga(parent.input))
        saga = parent
    handle = await client.start(saga, Job("waiter", ["secret"]), saga_id="p")
    async with asyncio.timeout(30):
        while not (await handle.get()).blocking_saga_id:
            await pause()

    wait = f"waits for the child saga p{'~job' * depth}, which waits for its locks (account) behind saga s"
    assert wait in await cli(client, "saga", "get", "p")
    with pytest.raises(WaitTimeoutError, match=re.escape(wait)):
        await handle.wait(timedelta(milliseconds=10))
    await Notices(client.get).check("p")
    assert "'p' waits for the locks of a child behind a saga that is blocked: saga 's' needs an operator" in caplog.text


async def test_a_wait_behind_a_healthy_holder_is_no_cause_for_a_warning(client, caplog):
    await start_holder(client, "a")
    await start_waiter(client, "waiter", "a")
    await Notices(client.get).check("waiter")
    assert "waits for the lock" not in caplog.text


async def test_a_definition_shows_its_locks_and_survives_a_round_trip(client, tmp_path):
    await client.run(refusing, Job("job", ["a"]))
    shown = await cli(client, "definition", "get", "refusing")
    assert "locks, held until the saga ends; waits at most 0 s" in shown
    assert "account = input.accounts (repeated string)" in shown
    exported = await cli(client, "definition", "get", "refusing", "--json")
    assert json.loads(exported)["compensation_failure_policy"].endswith("CONTINUE_FORMAT_7")
    (tmp_path / "saga.json").write_text(exported)
    assert "unchanged" in await cli(client, "definition", "apply", str(tmp_path / "saga.json"))


EDITED = """
from dataclasses import dataclass
from uuid import UUID
from amends import Saga, Service

@dataclass
class Job:
    account: {kind}
    other: str = "o"

service = Service("locks.Edited", barrier=False)

@service.step
def work(job: Job) -> None: ...

saga = Saga("edited", input=Job)
{lock}
saga.wait_for("go", Job)
"""
LOCK = 'saga.lock("account", saga.input.account)'


@pytest.mark.provokes("changed-locks")
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("old_lock", "kind", "lock", "change"),
    [
        ("", "str", LOCK, "adds account = input.account (string)."),
        (LOCK, "str", "", "drops account = input.account (string)."),
        (LOCK, "UUID", LOCK, "adds account = input.account (string, uuid) and drops account = input.account (string)."),
        (LOCK, "str", LOCK.replace("input.account", "input.other"), "adds account = input.other (string) and drops"),
    ],
    ids=["added", "dropped", "retyped", "moved"],
)
async def test_check_warns_while_a_version_with_other_locks_may_run(client, tmp_path, old_lock, kind, lock, change):
    old = tmp_path / f"old_{tmp_path.name}.py"
    new = tmp_path / f"new_{tmp_path.name}.py"
    old.write_text(EDITED.format(kind="str", lock=old_lock))
    new.write_text(EDITED.format(kind=kind, lock=lock))

    async def check(module):
        arguments = ["check", str(module), "--against", client.target]
        output = (await asyncio.to_thread(CliRunner().invoke, app, arguments, catch_exceptions=False)).output
        assert "edited: fine" in output
        return output

    await cli(client, "definition", "apply", str(old))
    assert "warning: locks" not in await check(old)
    assert f"this one {change}" in await check(new)

    await cli(client, "saga", "start", "edited", "--id", "old", "--input", '{"account": "a"}')
    await cli(client, "definition", "apply", str(new))
    assert f"this one {change}" in await check(new)

    await client.abort("old", "test")
    await client.handle("edited", "old").wait()
    assert "warning: locks" not in await check(new)


async def test_an_encrypted_ledger_stores_no_value_and_still_names_it(tmp_path, url):
    (tmp_path / "keys").write_text(CliRunner().invoke(app, ["key", "create"]).output)
    async with amends.embedded(
        url, services=[desk], settings={"encryption_key_file": str(tmp_path / "keys")}
    ) as client:
        await start_holder(client, "canary")
        await start_waiter(client, "waiter", "canary")
        assert await queue_of(client, "canary") == ["holder", "waiter"]
        assert (await client.get("waiter")).waits_for == "the lock account 'canary', which saga holder has"
        assert b"canary" not in b"".join(file.read_bytes() for file in tmp_path.glob("ledger.db*"))


async def test_a_purged_saga_shows_no_locks(url):
    settings = {"retention_s": 0.01, "sweep_interval_s": 0.05}
    async with amends.embedded(url, services=[desk], settings=settings) as client:
        await client.run(quick, Job("job", ["a"]), saga_id="old")
        while not (saga := await client.get("old")).purged:
            await pause()
        assert list(saga.locks) == []
        assert saga.waits_for == ""
        assert await queue_of(client, "a") == []
        assert "lock:" not in await cli(client, "saga", "get", "old")


def execute(url, statement):
    if url.startswith("sqlite"):
        with closing(sqlite3.connect(url.removeprefix("sqlite:///"), timeout=30)) as connection, connection:
            connection.execute(statement)
    else:
        with psycopg.connect(url) as connection:
            connection.execute(statement)


@on_each_database
async def test_the_documented_sql_frees_the_locks_of_an_unreadable_holder(url):
    async with amends.embedded(url, services=[desk]) as client:
        await start_holder(client, "a")
        await start_waiter(client, "waiter", "a")
    execute(url, "UPDATE intent SET state = 'SULKING' WHERE saga_id = 'holder'")
    async with amends.embedded(url, services=[desk], settings={"sweep_interval_s": 0.1}) as client:
        await cli(client, "saga", "get", "holder", exit_code=1)
        assert "held by saga holder" in await cli(client, "saga", "get", "waiter")
        (statement,) = re.findall(r"```sql\n(.*?)```", TROUBLESHOOTING.read_text(), re.DOTALL)
        execute(url, statement.replace("HOLDER_ID", "holder"))
        assert isinstance(await client.handle(quick, "waiter").wait(), Committed)
        assert isinstance(await client.run(refusing, Job("later", ["a"])), Committed)
