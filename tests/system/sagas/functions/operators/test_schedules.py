"""The CLI lists, pauses, resumes, runs, backfills and deletes schedules."""

import asyncio
import json
import re

import pytest

from amends import SyncSagaClient
from tests.support.scenarios.schedules import DAY, LAST_DAY, NIGHTLY, books_worker, digest, miss_three_days, reconcile
from tests.support.waiting import pause

pytestmark = pytest.mark.slow

MARKUP = "<img src=x>[bold]\x1b[31m"


@pytest.fixture
async def worker(node, monkeypatch):
    miss_three_days(monkeypatch)
    async with books_worker(node.address) as server:
        await server.announced()
        yield server


async def result_of(node, function, saga_id):
    """A queued period gets its saga a moment later."""
    async with asyncio.timeout(60):
        while saga_id not in [saga.saga_id async for saga in node.client.list()]:
            await pause()
    return await node.client.handle(function, saga_id).result()


async def test_cli_lists_backfills_and_runs(node, cli, worker):
    assert (await cli("schedule list")).count("MISSED") == 3

    backfill = f"schedule backfill reconcile --reason outage --to {LAST_DAY} --from "
    assert "--from needs a value" in await cli(backfill + "''", 2)
    assert "--from: " in await cli(backfill + "yesterday", 2)
    assert f"saga reconcile-{LAST_DAY} queued" in await cli(backfill + str(LAST_DAY))
    assert await result_of(node, reconcile, f"reconcile-{LAST_DAY}") == LAST_DAY
    repeated = await cli(backfill + str(LAST_DAY - DAY))
    assert f"saga reconcile-{LAST_DAY} exists already" in repeated
    assert "1 of 2 periods queued" in repeated
    await result_of(node, reconcile, f"reconcile-{LAST_DAY - DAY}")

    assert re.search(rf"reconcile-{LAST_DAY} .* COMMITTED", await cli("schedule list"))
    (schedule,) = json.loads(await cli("schedule list --json"))["schedules"]
    assert [period["missed"] for period in schedule["recentPeriods"]] == [False, False, True]

    assert re.search(r"-again-\w{8} queued", await cli("schedule run reconcile --again --reason fixed"))
    assert "amends schedule list" in await cli("schedule run other --reason fixed", 1)


async def test_cli_pauses_and_resumes(cli, worker):
    paused = await cli(f"schedule pause reconcile --reason '{MARKUP}'")
    assert "matches nothing" not in paused
    assert "next: `amends schedule resume reconcile`" in paused
    assert r"paused by the hold on schedule reconcile: <img src=x>[bold]\x1b[31m" in await cli("schedule list")
    assert "matches nothing" in await cli("schedule pause reconcil --reason typo")

    assert "released" in await cli("schedule resume reconcile")
    assert "paused" not in await cli("schedule list")
    assert "no hold" in await cli("schedule resume reconcile", 1)


async def test_declared_schedule_can_be_deleted_once_its_service_is_gone(node, cli):
    assert "no schedules" in await cli("schedule list")
    async with books_worker(node.address) as server:
        await server.announced()
        assert "SCHEDULE_RUN_REFUSED" in await cli("schedule delete reconcile --reason retired", 1)

    assert "no worker" in await cli("schedule list")
    assert "deleted" in await cli("schedule delete reconcile --reason retired")
    assert "no schedules" in await cli("schedule list")


async def test_cli_lists_pauses_runs_and_deletes_the_schedule_of_one_key(node, cli, worker):
    for customer in ("acme", "Müller AG"):
        await node.client.put_schedule(digest, customer, NIGHTLY)
    assert "keys with their own schedule: 2" in await cli("schedule list")
    assert "key is empty" in await cli("schedule pause digest --key '' --reason unpaid", 2)
    assert "no schedule digest for acne" in await cli("schedule pause digest --key acne --reason unpaid", 1)

    assert "matches nothing" not in await cli("schedule pause digest --key 'Müller AG' --reason unpaid")
    keys = await cli("schedule list digest --keys")
    assert re.search(r"digest for Müller AG .* - +paused", keys)
    assert re.search(r"digest for acme .* next", keys)
    assert "released" in await cli("schedule resume digest --key 'Müller AG'")

    assert "-acme would be queued" in await cli("schedule run digest --key acme --dry-run --reason now")
    saga_id = (await cli("schedule run digest --key acme --reason now")).split()[1]
    assert await result_of(node, digest, saga_id) == "acme"

    assert "deleted" in await cli("schedule delete digest --key acme --reason left")
    assert "no schedule" in await cli("schedule delete digest --key acme --reason left", 1)
    assert "no schedules" in await cli("schedule list digest --key acme")


async def test_blocking_client_puts_and_deletes_a_schedule(node, worker):
    def put_and_delete():
        with SyncSagaClient(node.address) as client:
            client.put_schedule(digest, "acme", NIGHTLY)
            return [client.delete_schedule(digest, "acme") for _ in range(2)]

    assert await asyncio.to_thread(put_and_delete) == [True, False]
