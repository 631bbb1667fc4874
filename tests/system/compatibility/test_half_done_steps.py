"""Beside a node or a worker of 0.10.0, a half-done long step has that release's outcome or the current one (S3, S4).

Most tests also run on 0.10.0 alone, which shows that their expectations are its outcomes.
"""

import asyncio
import subprocess
import sys

import pytest

from amends import Committed, Compensated
from amends.v1.saga_pb2 import DIRECTION_COMPENSATION, OUTCOME_NOT_SENT, OUTCOME_UNKNOWN, Intent
from amends_coordinator.ledger.factory import upgrade
from tests.support.ledger.sagas import new, stopping_function
from tests.support.ledger.storage import PostgresStorage, opened
from tests.support.release import python_path
from tests.support.restores import half_done
from tests.support.restores.fleet import running_fleet
from tests.support.restores.half_done import NAME_TAKEN, Review

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(300)]

OLD = "0.10.0"
NEW = "current"

each_mix = pytest.mark.parametrize(("node", "worker"), [(OLD, OLD), (NEW, OLD), (OLD, NEW)])
begins_old = pytest.mark.parametrize(("node", "worker"), [(OLD, OLD)])
begins_new = pytest.mark.parametrize(("node", "worker"), [(NEW, NEW)])


@pytest.fixture
def environments(release_0_10_0):
    return {OLD: {"PYTHONPATH": python_path(release_0_10_0)}, NEW: {"PYTHONPATH": ""}}


@pytest.fixture
async def fleet(postgres_database, tmp_path):
    await asyncio.to_thread(upgrade, postgres_database)
    async with running_fleet(postgres_database, tmp_path) as running:
        running.instance.order.chunk_count = 100
        yield running


@pytest.fixture
async def mixed(fleet, environments, node, worker):
    """The fleet with one node and one worker, of the releases that the test's parameters name."""
    await fleet.connect(await fleet.add_node(**environments[node]))
    await fleet.add_worker(**environments[worker])
    return fleet


async def replace_node(fleet, environment):
    """Stop the only node, and start one of another release at its address."""
    (node,) = fleet.nodes
    await node.stop()
    node.set(**environment)
    await node.start()


async def replace_worker(fleet, environment):
    await fleet.hosts[-1].stop()
    await fleet.add_worker(**environment)


async def fail_the_savepoint(fleet, saga=half_done.provision_in_savepoint):
    """Let a step fail beside the restore, and wait until the savepoint has deleted the instance."""
    await fleet.start_order(saga)
    fleet.instance.cause(NAME_TAKEN)
    await fleet.instance.first("delete")


async def finish_review(fleet):
    await fleet.handle.signal("review", Review())
    return await fleet.result()


@pytest.mark.exhaustive
@each_mix
async def test_savepoint_lets_the_step_run_to_its_end(mixed):
    await fail_the_savepoint(mixed)

    mixed.instance.hurry()
    result = await finish_review(mixed)

    assert isinstance(result, Committed)
    assert not result.unproven
    assert len(mixed.instance.events("chunk")) == mixed.instance.order.chunk_count


@pytest.mark.exhaustive
@each_mix
async def test_savepoint_compensates_a_step_with_its_own_undo_after_its_end(mixed):
    mixed.instance.order.chunk_count = 12
    await fail_the_savepoint(mixed, half_done.migrate_in_savepoint)

    result = await finish_review(mixed)

    assert isinstance(result, Committed)
    assert not result.unproven
    assert len(mixed.instance.events("chunk")) == 12
    assert mixed.instance.stored_chunks() is None


@pytest.mark.exhaustive
@each_mix
async def test_try_later_after_a_checkpoint_spends_the_budget_and_the_part_is_compensated(mixed):
    mixed.expects_handler_errors = True
    mixed.instance.cause("outage")

    await mixed.start_order(half_done.migrate)
    result = await mixed.audited_result()
    attempts = (await mixed.restore_intent()).attempts

    assert isinstance(result, Compensated)
    assert result.unproven
    assert [attempt.outcome for attempt in attempts] == [OUTCOME_UNKNOWN] * 3
    assert mixed.instance.stored_chunks() is None


@pytest.mark.exhaustive
@each_mix
async def test_tried_step_is_compensated_in_an_outage_and_its_function_falls_back(mixed):
    mixed.expects_handler_errors = True
    mixed.instance.cause("outage")

    await mixed.start_order(half_done.try_to_migrate)
    result = await mixed.result()

    assert isinstance(result, Committed)
    assert result.output == "fallback"
    assert result.unproven
    assert mixed.instance.stored_chunks() is None


@pytest.mark.sampled(1)
@each_mix
async def test_refusal_after_a_checkpoint_compensates_the_part_and_keeps_its_reason(mixed):
    mixed.expects_handler_errors = True
    mixed.instance.cause("refusal")

    await mixed.start_order(half_done.migrate_with_lookup)
    result = await mixed.audited_result()

    assert isinstance(result, Compensated)
    assert result.reason == "CORRUPT"
    assert result.unproven
    assert mixed.instance.stored_chunks() is None


@pytest.mark.exhaustive
@begins_new
async def test_old_node_compensates_a_step_that_a_new_one_has_put_off(mixed, environments):
    """Its attempts count as unsent, which alone would mean that there is nothing to undo."""
    mixed.instance.cause("outage")
    await mixed.start_order(half_done.migrate)
    await mixed.until_restore(lambda intent: intent.attempts[0].outcome == OUTCOME_NOT_SENT)

    await replace_node(mixed, environments[OLD])
    result = await mixed.audited_result()

    assert isinstance(result, Compensated)
    assert mixed.instance.stored_chunks() is None


@pytest.mark.exhaustive
@begins_new
async def test_old_node_resumes_a_refused_pivot_that_a_new_one_has_parked(mixed, environments):
    mixed.instance.cause("refusal")
    await mixed.start_order(half_done.migrate_for_good)
    await mixed.until_restore(lambda intent: intent.state == Intent.STATE_PARKED)

    await replace_node(mixed, environments[OLD])
    mixed.instance.repair()
    mixed.instance.hurry()
    await mixed.retry_dead_letter()
    result = await mixed.audited_result()

    assert isinstance(result, Committed)
    assert mixed.instance.repeated_chunk_count() == 0


@pytest.mark.exhaustive
@begins_new
async def test_old_node_takes_over_while_an_undo_waits_for_the_stop(mixed, environments):
    """It drops the list of the steps that must stop, so the step resumes, as it would have gone on in that release."""
    await mixed.start_order(half_done.provision_in_savepoint)

    with mixed.instance.hanging(attempt=1):
        await mixed.instance.first("hang")
        mixed.instance.cause(NAME_TAKEN)
        await mixed.until(lambda saga: any(intent.direction == DIRECTION_COMPENSATION for intent in saga.intents))
        await mixed.nodes[0].kill()
    await replace_node(mixed, environments[OLD])
    mixed.instance.hurry()
    result = await finish_review(mixed)

    assert isinstance(result, Committed)
    assert len(mixed.instance.events("delete")) == 1


@pytest.mark.sampled(1)
@begins_old
@pytest.mark.parametrize("later_node", [OLD, NEW])
async def test_new_worker_replays_a_history_whose_compensation_came_before_the_steps_outcome(
    mixed, environments, later_node
):
    await fail_the_savepoint(mixed)
    await mixed.until(lambda saga: any(intent.step == "review-1" for intent in saga.intents))
    mixed.instance.hurry()
    await mixed.until_restore(lambda intent: intent.state == Intent.STATE_SUCCEEDED)

    await replace_node(mixed, environments[later_node])
    await replace_worker(mixed, environments[NEW])
    result = await finish_review(mixed)

    assert isinstance(result, Committed)
    assert not result.unproven
    assert len(mixed.instance.events("delete")) == 1


@pytest.mark.exhaustive
@begins_old
async def test_new_processes_stop_a_step_that_an_old_savepoint_has_left_running(mixed, environments):
    await fail_the_savepoint(mixed)

    await replace_node(mixed, environments[NEW])
    await replace_worker(mixed, environments[NEW])
    result = await finish_review(mixed)

    assert isinstance(result, Committed)
    assert (await mixed.restore_intent()).state == Intent.STATE_REJECTED
    assert len(mixed.instance.events("delete")) == 1


@pytest.mark.exhaustive
@begins_new
@pytest.mark.parametrize("later_node", [OLD, NEW])
@pytest.mark.parametrize(
    "saga", [half_done.provision_in_savepoint, half_done.migrate_in_savepoint], ids=["no undo", "its own undo"]
)
async def test_old_worker_replays_a_history_in_which_a_savepoint_has_stopped_the_step(
    mixed, environments, later_node, saga
):
    await fail_the_savepoint(mixed, saga)

    await replace_node(mixed, environments[later_node])
    await replace_worker(mixed, environments[OLD])
    result = await finish_review(mixed)

    assert isinstance(result, Committed)
    assert not result.unproven
    assert mixed.instance.stored_chunks() is None


READ_SAGA = """
import asyncio
import sys

from amends_coordinator.core.model.plan import CallPlan, Plan, RetryPlan, StepPlan
from amends_coordinator.core.model.states import StepKind
from amends_coordinator.ledger.factory import open_ledger


def plan_of(definition):
    retry = RetryPlan(initial_delay_us=1, maximum_delay_us=2, total_timeout_us=3, maximum_refusals=4)
    action = CallPlan(method="shop.v1.ShopService/Do", timeout_us=5, retry=retry)
    step = StepPlan(name="reserve", kind=StepKind.RETRIABLE, after=(), action=action)
    return Plan(name=definition.name, version=definition.version, steps=(step,), timeout_us=6)


async def main():
    ledger = open_ledger(sys.argv[1])
    await ledger.open("reader", plans=plan_of)
    saga = (await ledger.load("s")).saga
    await ledger.close()

    (call,) = saga.intents
    print(call.progress.checkpoint, call.attempts[0].outcome.value, *saga.function.cancelled)


asyncio.run(main())
"""


async def test_old_ledger_reads_the_rows_that_have_new_fields(postgres_ledger, environments):
    ledger = await opened(PostgresStorage(postgres_ledger))
    await ledger.start(new(stopping_function("s")))
    await ledger.close()

    command = [sys.executable, "-c", READ_SAGA, postgres_ledger]
    output = await asyncio.to_thread(subprocess.check_output, command, env=environments[OLD], text=True)

    assert output.split() == ["vCAc=", "UNKNOWN", "reserve"]
