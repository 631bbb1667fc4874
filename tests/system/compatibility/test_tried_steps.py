"""`try_call`, `compensate` and savepoints beside a node of 0.6.0, which knows none of them."""

import asyncio
import re
from dataclasses import dataclass
from datetime import timedelta

import pytest

from amends import ParticipantServer, Retry, RunningSaga, Service
from amends_coordinator.ledger.factory import upgrade
from tests.support.ledger.servers import ask
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.operator_client import OperatorClient
from tests.support.scenarios.processes import coordinator

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(300)]

NEW_METHODS = ("try_call", "try_last", "compensate", "savepoint")


@dataclass
class Job:
    name: str


desk = Service("upgrade.tries.Desk", barrier=False)
effects = []


@desk.step
async def work(job: Job) -> None:
    effects.append(job.name)


@work.compensate
async def undo(job: Job, _response: None) -> None:
    effects.append("compensate")


@desk.saga(timeout=timedelta(hours=1), retry=Retry(maximum_refusal_count=1))
async def flow(saga: RunningSaga, job: Job) -> None:
    saga.set_status("begun")
    await saga.call("work", work(Job("plain")))
    match job.name:
        case "try_call":
            await saga.try_call("work", work(job))
        case "try_last":  # This step is sent with the kind of a pivot.
            await saga.pivot("work", work(Job("plain")))
            await saga.try_call("work", work(job), compensation=False)
        case "compensate":
            await saga.compensate("work")
        case "savepoint":
            async with saga.savepoint():
                await saga.call("work", work(job))
        case _:
            await saga.call("work", work(job))


@pytest.fixture
async def old(release_0_6_0, postgres_database, tmp_path):
    await asyncio.to_thread(upgrade, postgres_database)
    released = python_path(release_0_6_0)
    node = coordinator(tmp_path, AMENDS_LEDGER_URL=postgres_database, AMENDS_NODE_NAME="old", PYTHONPATH=released)
    await node.start()
    yield node
    await node.kill()


def worker(address):
    server = ParticipantServer("desk", coordinator=address, stop_grace_s=0)
    server.add(desk)
    return server


async def test_both_nodes_refuse_the_new_requests_until_the_upgrade(old, postgres_database, tmp_path, monkeypatch):
    # The SDK refuses by itself if the old node has launched the run. Here, each request must reach a node.
    monkeypatch.setattr(RunningSaga, "_require_new_coordinator", lambda *_: None)
    effects.clear()
    letters = {}

    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
        operator = OperatorClient(new)
        for name, node, error in (("old", old, "INVALID_REQUEST|NOT_CLIENT_DRIVEN"), ("new", new, r"amends 0\.7\.0")):
            async with worker(node.address):
                for method in NEW_METHODS:
                    handle = await new.client.start(flow, Job(method), saga_id=f"{name}-{method}")
                    letters[handle.saga_id] = await operator.open_letter("amends_run", saga_id=handle.saga_id)
                    (letter,) = (await handle.get()).dead_letters
                    assert re.search(error, letter.last_error)
                await new.client.run(flow, Job("plain"))
        assert set(effects) == {"plain"}
        assert not ask(postgres_database, "SELECT id FROM saga WHERE format <> 8")

        await old.stop()
        async with worker(new.address):
            for saga_id, letter_id in letters.items():
                await operator.retry(letter_id)
                await operator.wait_for_state("COMMITTED", saga_id)
            await new.client.run(flow, Job("plain"))

    assert [effect for effect in effects if effect != "plain"] == [*NEW_METHODS] * 2
    formats = ask(postgres_database, "SELECT id, format FROM saga WHERE format <> 8")
    assert dict(formats) == dict.fromkeys(letters, 9)
