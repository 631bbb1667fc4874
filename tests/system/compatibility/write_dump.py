"""Runs the programs of this folder, and stores what they leave in `tests/dumps/VERSION.tar.xz`.

At the commit of a release, run `python -m tests.system.compatibility.write_dump`. It needs Go. Then run it once with
`TEST_MYSQL=mariadbd` and once with `TEST_MYSQL=mysqld`, which adds the application's tables on those servers.

Each function here gets the URL of an empty database, and runs in an empty working directory.
"""
# ruff: noqa: ASYNC240 - the files are tiny

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from contextlib import asynccontextmanager, chdir, closing
from pathlib import Path

import grpc

import amends
from amends import barrier
from points.v1.points_pb2 import GiveBackResponse, SpendResponse
from tests.support import mysql
from tests.support.barrier.go_points import SOURCES, built, points_process
from tests.support.barrier.points_calls import Metadata, PointsDatabase, Step
from tests.support.dumps import save_dump
from tests.support.ports import CLOSED_ADDRESS
from tests.support.postgres import PostgresServer, find_package
from tests.support.release import call_under
from tests.support.scenarios.processes import Process, coordinator
from tests.system.compatibility import (
    application_tables,
    approvals,
    depot,
    each_state,
    keyed_parcels,
    long_orders,
    orders,
    outbox_starts,
    paused_agents,
    paused_graph,
    plain_payloads,
    scheduled_reports,
    tenant_imports,
    waiting_functions,
)

TREE = Path(amends.__file__).parents[2]


async def call(function, *arguments):
    """Await a function in a process of its own, which it may end."""
    return await call_under(TREE, function, *arguments)


async def command(*arguments, **settings):
    line = [sys.executable, "-m", "amends.cli", *arguments]
    return await asyncio.to_thread(subprocess.check_output, line, env=os.environ | settings, text=True)


@asynccontextmanager
async def running(process):
    await process.start()
    try:
        yield process
    finally:
        await process.stop()


@asynccontextmanager
async def node_on(url, **settings):
    if url.startswith("postgresql"):
        await command("migrate", AMENDS_LEDGER_URL=url)
    async with running(coordinator(Path.cwd(), forked=False, AMENDS_LEDGER_URL=url, **settings)) as node:
        yield node


async def states(url):
    async with node_on(url) as node:
        await call(each_state.begin, node.address, node.pid)


async def features(url):
    os.environ["DEPOT_FOLDER"] = "."
    async with node_on(url) as node:
        await call(depot.serve_and_begin, node.address, "a")


async def payloads(url):
    async with node_on(url) as node:
        await call(orders.begin, node.address)


async def functions(url):
    await call(waiting_functions.play, "begin", url)


async def checkpoint(url):
    async with node_on(url) as node, running(long_orders.worker(node.address)):
        await call(long_orders.begin_restore, node.address)


async def create_key_file():
    key_file = Path("ledger.keys")
    key_file.touch(mode=0o600)
    key_file.write_text(await command("key", "create"), "utf-8")
    return str(key_file)


async def encrypted(url):
    token = await command("token", "create", "admin", "--role", "operator")
    Path("token").write_text(token.strip(), "utf-8")

    async with node_on(url, AMENDS_ENCRYPTION_KEY_FILE=await create_key_file()) as node:
        await call(approvals.start_approval, node.address)


async def signals(url, **settings):
    async with node_on(url, **settings) as node:
        await call(keyed_parcels.begin, node.address)


async def encrypted_signals(url):
    await signals(url, AMENDS_ENCRYPTION_KEY_FILE=await create_key_file())


async def schedules(url):
    async with node_on(url) as node:
        await call(scheduled_reports.begin, node.address)


async def fairness(url):
    async with node_on(url) as node:
        await call(tenant_imports.begin, node.address)


async def adk(url):
    async with node_on(url) as node:
        await call(paused_agents.begin, node.address)


async def langgraph(url):
    async with node_on(url) as node:
        await call(paused_graph.begin, node.address)


async def definition(_url):
    plain_payloads.write_definition()


async def tables(url):
    await call(application_tables.fill_tables, url)


async def starts(url):
    await call(outbox_starts.queue_starts, url)


async def django(url):
    applied = await call(application_tables.migrate_django, url)
    Path("migrations.json").write_text(json.dumps(applied), "utf-8")
    await tables(url)


async def points(url):
    """Let the barrier of each language record a spend of 5 points that stands, and one that was given back."""
    database = PointsDatabase(url)
    with application_tables.sessions_of(url).begin() as session:
        barrier.TABLES.create_all(session.connection())
    with closing(database.connect()) as connection, connection:
        connection.execute((SOURCES / "points/tables.sql").read_bytes())

    log = Path("points.log")
    participants = {
        "python": Process(["tests.support.barrier.points_service", url], {}, log, forked=True),
        "go": points_process(built(), database=url, coordinator=CLOSED_ADDRESS, log=log),
    }
    for language, process in participants.items():
        async with running(process), grpc.aio.insecure_channel(process.address) as channel:
            for name in (f"{language}_stands", f"{language}_undone"):
                step = Step(channel, Metadata(saga_id=name, ledger="default"))
                assert isinstance(await step.spend(5, customer=database.open_account(name)), SpendResponse)
            assert await step.give_back() == GiveBackResponse()


ON_EVERY_DATABASE = (tables, starts, django)
ON_EVERY_LEDGER = (states, features, payloads, functions, encrypted, signals, schedules, fairness, *ON_EVERY_DATABASE)
ON_SQLITE = (*ON_EVERY_LEDGER, encrypted_signals, adk, langgraph, definition)
ON_POSTGRESQL = (*ON_EVERY_LEDGER, checkpoint, points)


async def write(release, program, url=None):
    """Run a program on the database at `url`, or else on SQLite, and add the result to a release's dump."""
    with tempfile.TemporaryDirectory() as temporary, chdir(temporary):
        folder = Path.cwd()
        url = url or f"sqlite:///{folder}/ledger.db"
        await program(url)
        save_dump(release, program.__name__, folder, url)


async def main():
    if not mysql.SERVER:
        for program in ON_SQLITE:
            await write(amends.__version__, program)

    server = mysql.MysqlServer() if mysql.SERVER else PostgresServer(find_package())
    try:
        for program in ON_EVERY_DATABASE if mysql.SERVER else ON_POSTGRESQL:
            await write(amends.__version__, program, server.url(server.create_database()))
    finally:
        server.stop()


if __name__ == "__main__":
    asyncio.run(main())
