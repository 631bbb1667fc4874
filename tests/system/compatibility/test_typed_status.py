"""A node of 0.9.0 knows no typed status. It may hide the value, but must never leave a stale one on show."""

import asyncio
from contextlib import aclosing
from dataclasses import dataclass
from datetime import timedelta

import pytest

from amends import ParticipantServer, RunningSaga, SagaClient, SagaStatus, Service
from amends_coordinator.ledger.factory import upgrade
from tests.support.release import python_path
from tests.support.restores.fleet import running_fleet

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(300)]


@dataclass
class Round:
    number: int


desk = Service("upgrade.status.Desk", barrier=False)


@desk.saga(timeout=timedelta(hours=1), signals={"go": Round})
async def rounds(saga: RunningSaga) -> None:
    for number in range(1, 4):
        saga.set_status(Round(number))
        await saga.wait_for("go", Round)


async def wait_for_round(handle, number):
    async with aclosing(handle.watch()) as versions:
        async for saga in versions:
            if any(call.step == f"go-{number}" for call in saga.intents):
                return


async def play_round(node, number):
    """Let only this node take the saga to a round, and return the status that it then shows."""
    await node.start()
    server = ParticipantServer("desk", coordinator=node.address, stop_grace_s=0)
    server.add(desk)
    async with server, SagaClient(node.address) as client:
        await server.announced()
        handle = await client.start(rounds(), saga_id="s")
        if number > 1:
            await handle.signal("go", Round(number))
        await wait_for_round(handle, number)
        status = await handle.status(Round)
    await node.stop()
    return status


async def test_released_node_hides_the_value_until_the_next_wait(postgres_database, tmp_path, release_0_9_0):
    await asyncio.to_thread(upgrade, postgres_database)

    async with running_fleet(postgres_database, tmp_path) as fleet:
        first = await play_round(fleet.new_node(), 1)
        at_old_node = await play_round(fleet.new_node(PYTHONPATH=python_path(release_0_9_0)), 2)

        reader = await fleet.add_node()
        async with SagaClient(reader.address) as client:
            after_old_node = await client.handle(rounds, "s").status(Round)
        await reader.stop()
        last = await play_round(fleet.new_node(), 3)

    assert first == SagaStatus("running", Round(1))
    assert at_old_node == SagaStatus("running")
    assert after_old_node == SagaStatus("running")
    assert last == SagaStatus("running", Round(3))
