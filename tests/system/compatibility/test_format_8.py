"""Saga functions and timeouts of over 366 days beside a node of 0.5.0, which knows neither."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from amends import Compensated, CoordinatorError, ParticipantServer, RunningSaga, Saga, SagaClient, Service
from amends_coordinator.ledger.factory import upgrade
from tests.support.ledger.servers import ask
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.processes import coordinator

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(300)]

BOUND = timedelta(seconds=60)
DAY = timedelta(days=1)
NEW_SAGAS = "SELECT id, version, deadline_time FROM saga WHERE format = 8 ORDER BY id"


@dataclass
class Plan:
    name: str = "gold"


plans = Service("upgrade.Plans", barrier=False)


@plans.saga(timeout=DAY)
async def renew(saga: RunningSaga, plan: Plan) -> Plan:
    await saga.sleep("nap", timedelta(seconds=0.01))
    return plan


def waiting(name, timeout):
    saga = Saga(name, input=Plan, timeout=timeout)
    saga.wait_for("go", Plan)
    return saga


def parent_of(child):
    saga = Saga(f"{child.name}_parent", input=Plan)
    saga.pivot("child", child(saga.input))
    return saga


yearly = waiting("yearly", 400 * DAY)


@pytest.fixture
async def old(release_0_5_0, postgres_database, tmp_path):
    await asyncio.to_thread(upgrade, postgres_database)
    released = python_path(release_0_5_0)
    node = coordinator(tmp_path, AMENDS_LEDGER_URL=postgres_database, AMENDS_NODE_NAME="old", PYTHONPATH=released)
    yield node
    await node.kill()


async def test_only_the_new_options_wait_for_the_upgrade(old, postgres_database, tmp_path):
    await old.start()
    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new, SagaClient(old.address) as client:
        for saga in (renew, yearly, parent_of(renew), parent_of(yearly)):
            with pytest.raises(CoordinatorError, match=r"need amends 0\.6\.0") as refusal:
                await new.client.start(saga, Plan())
            assert refusal.value.reason == "NODE_TOO_OLD"
        with pytest.raises(CoordinatorError, match="NODE_TOO_OLD"):
            async with new.client.open(timeout=400 * DAY):
                pass

        capped = parent_of(waiting("leap_year", 366 * DAY))  # Its default timeout is at the cap.
        handles = [await starter.start(capped, Plan()) for starter in (client, new.client)]
        assert len({(await handle.get()).definition_version for handle in handles}) == 1
    assert not ask(postgres_database, NEW_SAGAS)


@pytest.mark.exhaustive
async def test_an_older_node_that_joins_later_leaves_format_8_alone(old, postgres_database, tmp_path):
    control = waiting("control", timedelta(seconds=3))
    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
        async with new.client.open(saga_id="opened", timeout=400 * DAY):
            pass
        for saga in (renew, yearly):
            await new.client.start(saga, Plan(), saga_id=saga.name)
        await old.start()  # If it started alone, it would open a dead letter for each of them.
        await new.client.start(control, Plan(), saga_id="control")
    before = ask(postgres_database, NEW_SAGAS)
    assert [row[0] for row in before] == ["opened", "renew", "yearly"]

    async with SagaClient(old.address) as client:
        assert isinstance(await client.handle(control, "control").wait(BOUND), Compensated)
    assert await old.stop() == 0
    assert ask(postgres_database, NEW_SAGAS) == before

    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
        server = ParticipantServer("plans", coordinator=new.address)
        server.add(plans)
        async with server:
            assert await new.client.handle(renew, "renew").result(BOUND) == Plan()
