"""Several coordinators on one PostgreSQL ledger."""

import asyncio
import threading
import time
from datetime import timedelta

import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from amends import Committed, ParticipantServer, SagaClient
from amends.v1 import registry_service_pb2, saga_pb2
from amends.v1 import saga_service_pb2 as pb
from amends_coordinator.ledger.sql.ledger import SqlLedger
from amends_coordinator.ports.ledger import NodeFencedError
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.api.client_driven import NamedSteps, RawClient
from tests.support.ledger.sagas import DEFINITION, after, new, plan_of, saga
from tests.support.ledger.servers import FaultyDialect, ask
from tests.support.scenarios.coordinator import announcement, in_process_coordinator
from tests.support.scenarios.processes import coordinator
from tests.support.scenarios.raw import RawSteps, Reply, raw_steps, served
from tests.support.scenarios.sagas import steps
from tests.support.waiting import eventually

pytestmark = pytest.mark.scenario

LEASE_S = 3
MINUTE = timedelta(minutes=1)


@pytest.fixture
async def first(tmp_path, postgres_ledger):
    async with in_process_coordinator(tmp_path, ledger_url=postgres_ledger, heartbeat_interval_s=0.5) as node:
        yield node


@pytest.fixture
async def second(tmp_path, postgres_ledger):
    async with in_process_coordinator(tmp_path, ledger_url=postgres_ledger, sweep_interval_s=1) as node:
        yield node


@pytest.mark.slow
async def test_registrations_are_visible_at_once_on_other_nodes(first, second):
    async def instances():
        found = await second.registry.ListParticipants(registry_service_pb2.ListParticipantsRequest())
        return [instance.instance_id for each in found.participants for instance in each.instances]

    async with raw_steps() as participant:
        await first.announce("raw", participant.address)
        assert await instances() == ["i-1"]
        await first.withdraw("raw")
        assert await instances() == []

    for minutes in (1, 2, 1):
        definition = steps("a", timeout=minutes * MINUTE).definition()
        request = pb.RegisterSagaDefinitionRequest(definition=definition, make_default=True)
        registered = await first.sagas.RegisterSagaDefinition(request)
        found = await second.sagas.GetSagaDefinition(pb.GetSagaDefinitionRequest(name=definition.name))
        assert found.definition.version == registered.definition.version


@pytest.mark.slow
async def test_client_driven_saga_alternates_between_nodes(first, second):
    servicer = NamedSteps()
    server = ParticipantServer("steps", coordinator=first.address, port=0)
    server.add(servicer)

    await server.start()
    try:
        await server.announced()
        one = await RawClient(first.channel).open()
        other = RawClient(second.channel)
        other.driver = one.driver

        await other.execute("a")
        await asyncio.gather(one.execute("b"), other.execute("b"))
        await one.announce("c")
        await other.report("c", "id-c")
        await one.keep_alive()
        await other.abort()

        assert (await other.finished()).state == saga_pb2.Saga.STATE_COMPENSATED
    finally:
        await server.stop()

    assert servicer.log == ["do a", "do b", "undo id-c", "undo id-b", "undo id-a"]


class CountingSteps(RawSteps):
    running = peak = 0

    async def _answer(self, seen, context):
        self.running += 1
        self.peak = max(self.peak, self.running)
        try:
            return await super()._answer(seen, context)
        finally:
            self.running -= 1


@pytest.mark.slow
async def test_capacity_holds_across_nodes(first, second):
    participant = CountingSteps({"a/action": [Reply(delay_s=0.2)]})
    definition = steps("a", attempt_timeout=MINUTE)
    async with served(participant):
        request = announcement("raw", participant.address)
        request.instance.capacity = 3
        await first.registry.RegisterParticipant(request)
        results = await asyncio.gather(*(node.client.run(definition, ScenarioInput()) for node in [first, second] * 10))
    assert {type(result) for result in results} == {Committed}
    assert participant.peak == 3


@pytest.mark.exhaustive
@pytest.mark.timeline
async def test_node_frozen_inside_a_batch_is_fenced(first, postgres_ledger):
    """S7: the frozen transaction holds the lock that fencing needs."""
    dialect = FaultyDialect(postgres_ledger, lease_s=LEASE_S)
    thawed = threading.Event()
    frozen = SqlLedger(dialect, retry_timeout_s=60)
    await frozen.open("frozen", plans=plan_of, lease_s=LEASE_S)

    try:
        await frozen.put_definition(DEFINITION)
        await frozen.heartbeat(after(1))
        dialect.committing = lambda _: thawed.wait(60)
        dialect.response_timeout_s = 60  # the watchdog of a frozen process does not run either
        batch = asyncio.create_task(frozen.start(new(saga("s"), owner="frozen")))
        fenced = "SELECT node_id FROM node WHERE fenced"
        await eventually(lambda: ask(postgres_ledger, fenced) == [("frozen",)], what="fencing")
        thawed.set()

        with pytest.raises(NodeFencedError):
            await batch
    finally:
        thawed.set()
        await frozen.close()

    assert ask(postgres_ledger, "SELECT id FROM saga") == []


async def until_health(node, status):
    watch = health_pb2_grpc.HealthStub(node.channel).Watch(health_pb2.HealthCheckRequest(), timeout=60)
    while health_pb2.HealthCheckResponse.ServingStatus.Name((await watch.read()).status) != status:
        pass
    watch.cancel()


@pytest.mark.crash
@pytest.mark.slow
async def test_node_is_adopted_after_a_database_outage(first, tmp_path, postgres, postgres_ledger):
    """L1: an outage longer than the lease neither fences a node nor stops failure detection."""
    settings = {"AMENDS_LEASE_TTL_S": str(LEASE_S), "AMENDS_HEARTBEAT_INTERVAL_S": "0.5"}
    victim = coordinator(tmp_path, AMENDS_LEDGER_URL=postgres_ledger, **settings)
    outage = asyncio.Event()
    definition = steps("a", "b", attempt_timeout=MINUTE)

    async with raw_steps({"a": [Reply(until=outage)], "b": [Reply(delay_s=60), Reply()]}) as participant:
        await first.announce("raw", participant.address)
        await victim.start()
        try:
            async with SagaClient(victim.address) as client:
                for saga_id in "xyz":
                    await client.start(definition, ScenarioInput(), saga_id=saga_id)
            postgres.kill()

            try:
                outage.set()
                end_s = time.monotonic() + LEASE_S + 1
                await until_health(first, "NOT_SERVING")
                await eventually(lambda: time.monotonic() > end_s, what="the lease has passed")
            finally:
                postgres.start()

            await until_health(first, "SERVING")
            await first.announce("raw", participant.address)
            await eventually(lambda: len(participant.calls("b/action")) == 3, what="the sagas continue")
            assert ask(postgres_ledger, "SELECT fenced FROM node") == [(False,), (False,)]
        finally:
            await victim.kill()

        for saga_id in "xyz":
            assert isinstance(await first.client.run(definition, ScenarioInput(), saga_id=saga_id), Committed)
        assert len(participant.calls("a/action")) == 3
        assert len(participant.calls("b/action")) == 6
