"""A function's declared `on_compensated` steps need format 9, which a node of 0.6.0 lacks."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from amends import CoordinatorError, ParticipantServer, Retry, RunningSaga, Saga, SagaClient, Service
from amends_coordinator.ledger.factory import upgrade
from tests.support.ledger.servers import ask
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.operator_client import OperatorClient
from tests.support.scenarios.processes import coordinator

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(300)]

BOUND = timedelta(seconds=60)
DAY = timedelta(days=1)


@dataclass
class Plan:
    name: str = "gold"


children = Service("upgrade.Children", barrier=False)
parents = Service("upgrade.Parents", barrier=False)


@parents.step
async def mail(plan: Plan) -> None: ...


@children.saga(timeout=DAY)
async def renew(saga: RunningSaga, plan: Plan) -> None: ...


renew.on_compensated("sorry", mail(renew.input))


@parents.saga(timeout=2 * DAY, retry=Retry(maximum_refusal_count=1))
async def function_parent(saga: RunningSaga, plan: Plan) -> None:
    await saga.pivot("child", renew(plan))


declared_parent = Saga("declared_parent", input=Plan)
declared_parent.pivot("child", renew(declared_parent.input))


@pytest.fixture
async def old(release_0_6_0, postgres_database, tmp_path):
    await asyncio.to_thread(upgrade, postgres_database)
    released = python_path(release_0_6_0)
    node = coordinator(tmp_path, AMENDS_LEDGER_URL=postgres_database, AMENDS_NODE_NAME="old", PYTHONPATH=released)
    yield node
    await node.kill()


async def test_they_wait_for_the_upgrade_unlike_compensation_false(old, postgres_database, tmp_path):
    await old.start()
    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new, SagaClient(old.address) as client:
        for saga in (renew, declared_parent):
            with pytest.raises(CoordinatorError, match=r"need amends 0\.7\.0"):
                await new.client.start(saga, Plan())
            with pytest.raises(CoordinatorError, match="on_compensated"):
                await client.start(saga, Plan())

        reminder = Saga("reminder", input=Plan)
        reminder.step("remind", mail(reminder.input), compensation=False)
        server = ParticipantServer("parents", coordinator=new.address)
        server.add(parents)
        async with server:
            await (await client.start(reminder, Plan())).result(BOUND)
            await new.client.start(function_parent, Plan(), saga_id="parent")
            parked = await OperatorClient(new, "parent").once(lambda saga: bool(saga.dead_letters))
            assert "0.7.0" in parked.dead_letters[0].last_error


@pytest.mark.exhaustive
async def test_the_whole_family_gets_format_9(old, postgres_database, tmp_path):
    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
        server = ParticipantServer("plans", coordinator=new.address)
        server.add(parents)
        server.add(children)
        async with server:
            for saga in (declared_parent, function_parent):
                await (await new.client.start(saga, Plan())).result(BOUND)
    assert [row[0] for row in ask(postgres_database, "SELECT format FROM saga")] == [9] * 4

    await old.start()
    async with SagaClient(old.address) as client:
        with pytest.raises(CoordinatorError):
            await client.start("renew", Plan())
    assert len(ask(postgres_database, "SELECT id FROM saga")) == 4
