"""A start that the ledger resends after a lost reply may find that its waiter has been granted its locks."""

import asyncio

import pytest

from amends_coordinator.core.model.states import SagaState
from amends_coordinator.ledger.memory.ledger import MemoryLedger
from amends_coordinator.ports.engine import StartRequest
from tests.support.waiting import eventually
from tests.verification.model.simulation.node import Node
from tests.verification.model.simulation.scheduler import ProcessLoop
from tests.verification.model.simulation.simulation import Simulation, shut_down
from tests.verification.model.simulation.workload import Workload
from tests.verification.model.simulation.world import World

pytestmark = [pytest.mark.model, pytest.mark.slow]


def test_first_decision_is_dropped_after_a_grant_by_a_slower_clock(monkeypatch):
    """S1, S14: such a grant stores the same `lock_time` as a start that finds its locks free, but no intent."""
    store_saga = MemoryLedger.start

    async def start(ledger, new):
        await store_saga(ledger, new.as_waiter())
        await ledger.grant_locks(now=new.saga.created_time - 1, limit=0, held=frozenset())
        return await store_saga(ledger, new)

    async def main():
        world = World(0, fencing=True)
        world.faulty = False
        simulation = Simulation(world)
        node = Node(world, "node")
        simulation.nodes.append(node)

        request = StartRequest(saga_id="s", definition=Workload().locking["patient"], input=Workload().transfer(["A"]))
        try:
            await eventually(lambda: node.serving, what="the node serves")
            await node.spawn(node.engine.start(request))
            found = await node.spawn(node.engine.wait("s", timeout_s=30))

            assert world.violations == []
            assert node.telemetry.failures == []
            assert found.saga.state is SagaState.COMMITTED
        finally:
            await shut_down(simulation.nodes)

    monkeypatch.setattr(MemoryLedger, "start", start)
    with asyncio.Runner(loop_factory=ProcessLoop) as runner:
        runner.run(main())
