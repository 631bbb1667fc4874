"""Bulk commands and holds, from the CLI to a real coordinator and participant. `make drain` runs the large drain."""

import asyncio
import os
import shlex
import shutil
import sys
import time
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import dataclass

import pytest
from typer.testing import CliRunner

from amends import ParticipantServer, Rejected, Retry, SagaClient, current_step
from amends.cli.app import app
from amends.cli.connection import connect
from amends.cli.operator.bulk import CATCH_UP_S, BulkRun
from amends.cli.operator.connection import Connection
from amends.v1 import operator_service_pb2 as pb
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import ListSagasRequest
from amends_coordinator import bootstrap
from scenario.v1.scenario_pb2 import ScenarioInput, UndoResponse
from tests.support.api.client_driven import NamedSteps
from tests.support.ledger.files import ledger_file
from tests.support.scenarios.processes import coordinator
from tests.support.scenarios.sagas import steps
from tests.support.waiting import pause

COUNT = int(os.environ.get("DRAIN_COUNT", "40"))
RATE = float(os.environ.get("DRAIN_RATE", "40"))


class Steps(NamedSteps):
    """Refuses compensations while `broken`. It does not deduplicate, so `undone` shows every repeated call."""

    def __init__(self):
        super().__init__()
        self.broken = True
        self.undone = []
        self.timeouts_s = []

    async def Undo(self, request, context):
        if self.broken:
            raise Rejected("outage")
        self.undone.append((current_step().saga_id, request.name))
        self.timeouts_s.append(context.time_remaining())
        return UndoResponse()


@dataclass
class System:
    api: Connection
    client: SagaClient
    steps: Steps

    async def cli(self, line, exit_code=0):
        arguments = [*shlex.split(line), "--coordinator", self.api.target]
        done = await asyncio.to_thread(CliRunner().invoke, app, arguments, catch_exceptions=False)
        assert done.exit_code == exit_code, done.output
        return done.output

    async def park(self, count, *names):
        """Start sagas that get a dead letter for each named step."""
        saga = steps(*names, "rejected", undo_retry=Retry(maximum_refusal_count=1))
        ids = [f"{names[0]}-{number}" for number in range(count)]
        for at in range(0, count, 50):
            await asyncio.gather(
                *(self.client.start(saga, ScenarioInput(), saga_id=each) for each in ids[at : at + 50])
            )
            await self.settle()
        return ids

    async def settle(self):
        request = ListSagasRequest(states=[Saga.STATE_RUNNING, Saga.STATE_COMPENSATING], page_size=1)
        async with asyncio.timeout(60):
            while (await self.api.sagas.ListSagas(request)).sagas:
                await pause()

    async def audit(self):
        pages = self.api.pages(self.api.operator.ListAuditEntries, pb.ListAuditEntriesRequest(page_size=1_000))
        return [entry async for page in pages for entry in page.audit_entries]

    async def shows(self, saga_id, text):
        async with asyncio.timeout(30):
            while text not in await self.cli(f"saga get {saga_id}"):
                await pause()


@asynccontextmanager
async def connected(address):
    server = ParticipantServer("steps", coordinator=address)
    server.add(servicer := Steps())
    async with server, SagaClient(address) as client, connect(address) as api:
        await server.announced()
        yield System(api, client, servicer)


@asynccontextmanager
async def running(folder, **overrides):
    settings = bootstrap.Settings(
        ledger_url=ledger_file(folder / "ledger.db"), port=0, sweep_interval_s=0.1, **overrides
    )
    ready = asyncio.get_running_loop().create_future()
    stopping = asyncio.Event()
    serving = asyncio.create_task(bootstrap.serve(settings, ready=ready.set_result, stopping=stopping))
    try:
        async with connected(await asyncio.wait_for(ready, 60)) as system:
            yield system
    finally:
        stopping.set()
        await serving


@pytest.fixture
async def system(tmp_path):
    async with running(tmp_path) as started:
        yield started


@pytest.fixture
async def deployed(tmp_path):
    """The coordinator has its own process, so that the test's threads do not slow it."""
    node = coordinator(tmp_path, AMENDS_LOG_LEVEL="error")
    await node.start()
    try:
        async with connected(node.address) as started:
            yield started
    finally:
        await node.stop()


@pytest.mark.slow
@pytest.mark.drain
@pytest.mark.timeout(120 + COUNT / 10 + COUNT / RATE)
async def test_one_command_drains_dead_letters_at_the_chosen_rate(deployed, capsys):
    system = deployed
    ids = await system.park(COUNT, "a")
    await system.park(1, "other")
    system.steps.broken = False

    command = f"deadletter retry-all --participant steps --step a --cause refused --reason back --rate {RATE}"
    assert f"{COUNT} dead letters match" in await system.cli(f"{command} --dry-run")
    assert await system.audit() == []

    began_s = time.monotonic()
    assert f"{COUNT} retried, 0 already closed, 0 refused" in await system.cli(command)

    took_s = time.monotonic() - began_s
    await system.settle()
    assert "0 dead letters: 0 retried" in await system.cli(command)
    assert Counter(system.steps.undone) == {(each, "a"): 1 for each in ids}
    assert sorted(entry.saga_id for entry in await system.audit()) == sorted(ids)

    left = await system.api.sagas.ListSagas(ListSagasRequest(states=[Saga.STATE_COMPENSATION_FAILED]))
    assert [saga.saga_id for saga in left.sagas] == ["other-0"]
    assert took_s >= (COUNT - 1) / RATE - CATCH_UP_S

    if "DRAIN_COUNT" in os.environ:
        with capsys.disabled():
            sys.stdout.write(
                f"\ndrain: dead_letters={COUNT} limit_per_s={RATE:g} achieved_per_s={COUNT / took_s:.1f}\n"
            )
        assert took_s <= 1.25 * COUNT / RATE + 2, "this machine cannot sustain the rate; lower RATE"


@pytest.mark.slow
async def test_interrupted_and_overlapping_runs_apply_each_effect_once_in_order(system, monkeypatch):
    monkeypatch.setattr("amends.cli.operator.bulk.PAGE_SIZE", 7)
    monkeypatch.setattr("amends.cli.operator.bulk.CONCURRENCY", 2)

    ids = await system.park(6, "a", "b")
    system.steps.broken = False
    first, stale = (BulkRun(system.api, pb.RetryDeadLetterRequest(reason="back")) for _ in range(2))
    for run in (first, stale):
        await run.select(pb.ListDeadLettersRequest())
    task = asyncio.create_task(first.apply(lambda: task.cancel()))  # noqa: PLW0108 - `task` does not exist yet
    await asyncio.wait([task])
    assert 0 < first.progress.applied < 12

    progress = await stale.apply()
    await system.settle()
    assert progress.done == 12
    assert progress.refused == {}
    assert len(await system.audit()) == 12
    assert progress.skipped >= first.progress.applied
    assert all([name for saga, name in system.steps.undone if saga == each] == ["b", "a"] for each in ids)


@pytest.mark.slow
async def test_retry_sets_the_timeout_of_one_call_or_of_many(system):
    await system.park(3, "a")
    await system.cli("deadletter retry a-0/a/compensation/1 --reason slow --timeout 10m")
    await system.settle()
    system.steps.broken = False
    await system.cli("deadletter retry a-0/a/compensation/2 --reason 'keeps the timeout'")
    await system.settle()
    await system.cli("deadletter retry-all --reason slow --timeout 20m")
    await system.settle()
    assert system.steps.timeouts_s == pytest.approx([600, 1_200, 1_200], abs=30)


@pytest.mark.slow
async def test_bulk_refusals_and_resolution(system):
    await system.park(3, "a")
    for options in ("--rate 0", "--rate nan", "--saga ''", "--cause bad", "--timeout 2h", "--timeout soon"):
        await system.cli(f"deadletter retry-all --reason x {options}", exit_code=2)

    assert "reason: is required" in await system.cli("deadletter retry-all --reason ' '", exit_code=1)
    assert "add --yes" in await system.cli("deadletter resolve-all undone-by-hand --reason x", exit_code=2)
    assert "3 refused" in await system.cli("deadletter resolve-all did-not-happen --reason x --yes", exit_code=1)
    assert await system.audit() == []
    assert "3 retried" in await system.cli("deadletter retry-all --reason 'too early'")

    await system.settle()
    assert "participant steps  step a  definition scenario-a-rejected" in await system.cli("deadletter list")
    assert "3 resolved" in await system.cli("deadletter resolve-all undone-by-hand --reason x --yes")

    await system.shows("a-2", "COMPENSATED")
    assert system.steps.undone == []


@pytest.mark.slow
async def test_restored_ledger_starts_under_a_hold(tmp_path):
    (live := tmp_path / "live").mkdir()
    async with running(live) as system:
        assert "warning" not in await system.cli("hold place participant steps --reason maintenance")
        await system.client.start(steps("a"), ScenarioInput(), saga_id="s")
        await system.shows("s", "on hold (participant steps): maintenance")

    async with running(shutil.copytree(live, tmp_path / "restored"), start_held=True) as system:
        assert "maintenance" in await system.cli("hold list")
        await system.cli("hold release participant steps")
        await system.shows("s", "on hold (everything)")
        assert system.steps.log == []

        await system.cli("hold release everything --reason checked")
        await system.settle()
        assert system.steps.log == ["do a"]

        entries = await system.audit()
        assert [entry.verb for entry in entries] == ["ReleaseHold", "ReleaseHold", "PlaceHold", "PlaceHold"]
        assert entries[-1].details_json == '{"scope": "PARTICIPANT", "target": "steps"}'


@pytest.mark.slow
async def test_hold_mistakes(system):
    assert "target: is required" in await system.cli("hold place participant --reason x", exit_code=1)
    assert "target: must be empty" in await system.cli("hold place everything steps --reason x", exit_code=1)
    assert "no hold on everything" in await system.cli("hold release everything", exit_code=1)
    assert "no holds" in await system.cli("hold list")
    for scope in ("participant", "definition"):
        assert "check the name" in await system.cli(f"hold place {scope} misspelt --reason x")
    assert (await system.cli("hold list")).count("matches nothing") == 2
    assert "already has one" in await system.cli("hold place participant misspelt --reason x", exit_code=1)
