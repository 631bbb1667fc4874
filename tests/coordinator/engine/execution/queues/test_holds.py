"""Holds on a cluster of engines, in virtual time."""

import asyncio
from datetime import timedelta

import pytest

from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.states import Outcome, SagaState
from amends_coordinator.ports.engine import StartRequest
from amends_coordinator.ports.ledger.holds import HoldKey, HoldScope
from amends_coordinator.ports.participants import Full
from tests.coordinator.engine.cluster import ACTOR, clock, in_cluster, takes
from tests.coordinator.engine.sagas import start_two_steps
from tests.support.engine.running import stored
from tests.support.scenarios.sagas import steps

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]

PARTICIPANT = HoldKey(HoldScope.PARTICIPANT, "steps")
DEFINITION = HoldKey(HoldScope.DEFINITION, "scenario-a-b")
EVERYTHING = HoldKey(HoldScope.EVERYTHING)


@pytest.mark.parametrize("key", [PARTICIPANT, DEFINITION, EVERYTHING])
@in_cluster
async def test_hold_pauses_calls_on_every_node_without_cost(cluster, key):
    """L1: the hold lasts three retry budgets, and the saga is neither in memory nor written meanwhile."""
    first = await cluster.add(takes(3))
    second = await cluster.add()

    await start_two_steps(first)
    await second.engine.commands.place_hold(key, ACTOR)
    await asyncio.sleep(5)
    held = cluster.saga()
    await asyncio.sleep(60)

    assert cluster.saga() == held
    assert first.running_sagas == 0
    assert first.participants.sides("s") == ["a/action#1"]

    (intent,) = held.pending
    assert intent.last_error == f"{key.queue.name}: test"
    assert intent.spent_us == 0
    assert intent.unsent_us == 0
    assert intent.refusals == 0
    assert await second.engine.commands.release_hold(key, ACTOR)
    assert (await first.end("s")).saga.state is SagaState.COMMITTED


@in_cluster
async def test_hold_leaves_other_calls_alone(cluster):
    node = await cluster.add()
    for key in (PARTICIPANT._replace(target=DEFINITION.target), DEFINITION._replace(target=PARTICIPANT.target)):
        await node.engine.commands.place_hold(key, ACTOR)
    await start_two_steps(node)
    assert (await node.end("s")).saga.state is SagaState.COMMITTED


@in_cluster
async def test_overlapping_holds_survive_a_crash(cluster):
    first = await cluster.add()
    for key in (PARTICIPANT, EVERYTHING):
        await first.engine.commands.place_hold(key, ACTOR)
    await start_two_steps(first)
    await asyncio.sleep(1)
    first.ledger.is_down = True
    second = await cluster.add()
    await asyncio.sleep(30)
    assert (await second.ledger.measure(clock().now() + 10**9)).oldest_due_time is None

    await second.engine.commands.release_hold(EVERYTHING, ACTOR)
    await asyncio.sleep(5)
    assert cluster.saga().intents[0].last_error == "on hold (participant steps): test"
    assert first.participants.calls == second.participants.calls == []

    await second.engine.commands.release_hold(PARTICIPANT, ACTOR)
    assert (await second.end("s")).saga.state is SagaState.COMMITTED


@pytest.mark.parametrize("cause", ["ABORTED", "TIMED_OUT"])
@in_cluster
async def test_rollback_starts_under_a_hold_and_its_compensations_wait(cluster, cause):
    """S10: the held step was never sent, so it needs no compensation."""
    node = await cluster.add(takes(1))
    definition = await node.ledger.put_definition(stored(steps("a", "b", timeout=timedelta(seconds=20))))
    await node.engine.start(StartRequest(saga_id="s", definition=definition, input=b""))
    await asyncio.sleep(0.5)
    await node.engine.commands.place_hold(EVERYTHING, ACTOR)
    await asyncio.sleep(5)
    if cause == "ABORTED":
        await node.engine.commands.abort("s", ACTOR)
    await asyncio.sleep(60)

    assert cluster.saga().state == SagaState.COMPENSATING
    assert cluster.saga().failure.reason == cause

    await node.engine.commands.release_hold(EVERYTHING, ACTOR)
    assert (await node.end("s")).saga.state is SagaState.COMPENSATED
    assert node.participants.sides("s") == ["a/action#1", "a/compensation#2"]


@in_cluster
async def test_hold_covers_a_stopped_participant(cluster):
    node = await cluster.add()
    service = "scenario.v1.StepService"
    directory = node.engine._context.directory
    directory.names = {service: [], "": []}
    directory.away = {service: ["steps"]}

    for key in (PARTICIPANT._replace(target="misspelt"), PARTICIPANT):
        await node.engine.commands.place_hold(key, ACTOR)
    await start_two_steps(node)
    await asyncio.sleep(2)

    (intent,) = cluster.saga().intents
    assert intent.last_error == "on hold (participant steps): test"
    assert intent.unsent_us == 0


@in_cluster
async def test_hold_ends_the_wait_for_a_slot(cluster):
    node = await cluster.add()
    node.participants.full = lambda _: Full("room")
    await start_two_steps(node)
    await asyncio.sleep(1)
    await node.engine.commands.place_hold(PARTICIPANT, ACTOR)
    await asyncio.sleep(1)
    assert cluster.saga().intents[0].last_error == "on hold (participant steps): test"


@in_cluster
async def test_participant_error_that_reads_like_a_hold_is_not_one(cluster):
    """The saga joins the hold's queue only after an attempt has met the hold."""

    async def fails(request):
        await asyncio.sleep(1)
        return AttemptResult(outcome=Outcome.UNKNOWN, status_code="INTERNAL", message="on hold by the fraud team")

    node = await cluster.add(fails)
    await start_two_steps(node)
    await asyncio.sleep(0.5)
    await node.engine.commands.place_hold(PARTICIPANT, ACTOR)
    await asyncio.sleep(10)
    assert cluster.saga().intents[0].last_error == "on hold (participant steps): test"
