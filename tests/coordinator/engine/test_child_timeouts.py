"""A hold or a restore makes no timeout of a family undo healthy work (S12). The engines run in virtual time."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from amends import Saga
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.barrier import KEY_REUSED
from amends_coordinator.core.model.commands import CommandRefusedError
from amends_coordinator.core.model.states import Outcome, Resolution, SagaState
from amends_coordinator.ports.ledger.holds import HoldKey, HoldScope
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.coordinator.engine.cluster import ACTOR, in_cluster, states
from tests.coordinator.engine.sagas import start_parent
from tests.support.engine.running import succeed
from tests.support.scenarios.sagas import Do, Undo

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time, pytest.mark.slow]

RUNNING = SagaState.RUNNING
COMMITTED = SagaState.COMMITTED
COMPENSATED = SagaState.COMPENSATED
MINUTE = timedelta(minutes=1)
EVERYTHING = HoldKey(HoldScope.EVERYTHING)
HOLDS = (
    EVERYTHING,
    HoldKey(HoldScope.DEFINITION, "parent"),
    HoldKey(HoldScope.DEFINITION, "child"),
    HoldKey(HoldScope.PARTICIPANT, "steps"),
)
SLOW = {"sweep_interval_s": 30, "heartbeat_interval_s": 600, "lease_ttl_s": 3_000}


async def wait(minutes):
    await asyncio.sleep(minutes * 60)


def above(child, name="parent", *, minutes=24 * 60, form="step"):
    saga = Saga(name, input=ScenarioInput, timeout=minutes * MINUTE)
    if form == "step":
        saga.step("kid", child(saga.input)).compensated_by(Undo(name="kid"))
    else:
        saga.pivot("kid", child(saga.input))
    return saga


def child_of(*forms, **options):
    """Return a saga with the default timeout of 1 h."""
    saga = Saga("child", input=ScenarioInput)
    for form in forms:
        if form == "wait":
            saga.wait_for("approved", ScenarioInput)
        elif form == "sleep":
            saga.sleep("rest", 20 * MINUTE)
        elif form == "step":
            saga.step("reserve", Do(name="reserve"), **options).compensated_by(Undo(name="reserve"))
        else:
            saga.pivot("pay", Do(name="pay"), **options)
    return saga


async def start_held(node, key, saga, minutes):
    await node.engine.commands.place_hold(key, ACTOR)
    await start_parent(node, saga)
    await wait(minutes)
    await node.engine.commands.release_hold(key, ACTOR)


@pytest.mark.parametrize("forms", [("step", "pivot"), ("pivot",), ("sleep", "step")], ids="-".join)
@pytest.mark.parametrize("key", HOLDS, ids=str)
@in_cluster
async def test_child_that_starts_under_a_long_hold_commits(cluster, key, forms):
    node = await cluster.add(**SLOW)
    await start_held(node, key, above(child_of(*forms)), 150)
    assert node.participants.calls == []
    await wait(2)
    assert states(cluster) == {COMMITTED: 2}
    assert not cluster.saga("s~kid").dead_letters


@in_cluster
async def test_every_generation_has_its_timeout_from_the_release(cluster):
    node = await cluster.add(**SLOW)
    await start_held(node, EVERYTHING, above(above(child_of("step"), "middle", minutes=10)), 90)
    await wait(2)
    assert states(cluster) == {COMMITTED: 3}


@pytest.mark.parametrize("held_minutes", [10, 50, 90])
@pytest.mark.parametrize(
    ("key", "forms"), [(EVERYTHING, ("wait",)), (EVERYTHING, ("step", "wait")), (HOLDS[-1], ("step", "wait"))], ids=str
)
@in_cluster
async def test_timeout_ends_one_whole_timeout_after_the_release(cluster, key, forms, held_minutes):
    """The release does not wake a child that waits for a signal."""
    node = await cluster.add(**SLOW)
    await start_held(node, key, above(child_of(*forms)), held_minutes)
    await wait(59)
    assert states(cluster) == {RUNNING: 2}
    await wait(3)
    assert states(cluster) == {COMPENSATED: 2}
    assert cluster.saga().failure.reason == "TIMED_OUT"


@pytest.mark.parametrize(("timeout", "end"), [(None, COMMITTED), (30 * MINUTE, COMPENSATED)])
@in_cluster
async def test_only_a_shorter_timeout_of_a_signal_runs_under_the_hold(cluster, timeout, end):
    node = await cluster.add(**SLOW)
    child = Saga("child", input=ScenarioInput)
    child.wait_for("approved", ScenarioInput, timeout=timeout)
    await start_held(node, EVERYTHING, above(child), 90)
    await wait(45)
    with suppress(CommandRefusedError):
        await node.engine.commands.signal("s~kid", ACTOR, step="approved", payload=b"")
    await wait(2)
    assert states(cluster) == {end: 2}


@in_cluster
async def test_wait_beside_a_held_call_has_its_timeout_from_the_release(cluster):
    node = await cluster.add(**SLOW)
    child = child_of("step")
    child.wait_for("approved", ScenarioInput, after=[])
    await start_held(node, HOLDS[-1], above(child), 90)
    await wait(45)
    await node.engine.commands.signal("s~kid", ACTOR, step="approved", payload=b"")
    await wait(2)
    assert states(cluster) == {COMMITTED: 2}


@pytest.mark.parametrize("event", ["restart", "hold"])
@in_cluster
async def test_event_after_the_release_does_not_extend_the_timeout(cluster, event):
    settings = SLOW | {"heartbeat_interval_s": 20, "lease_ttl_s": 100}
    node = await cluster.add(**settings)

    await start_held(node, EVERYTHING, above(child_of("wait")), 5)
    await wait(50)
    if event == "restart":
        node.ledger.is_down = True
        await cluster.add(**settings)
    else:
        await node.engine.commands.place_hold(EVERYTHING, ACTOR)
        await node.engine.commands.release_hold(EVERYTHING, ACTOR)

    await wait(13)
    assert states(cluster) == {COMPENSATED: 2}


@pytest.mark.parametrize("key", HOLDS[1:], ids=str)
@in_cluster
async def test_child_stays_held_when_a_narrower_hold_takes_over(cluster, key):
    node = await cluster.add(**SLOW)
    await node.engine.commands.place_hold(EVERYTHING, ACTOR)
    await start_parent(node, above(child_of("step")))
    await wait(10)
    await node.engine.commands.place_hold(key, ACTOR)
    await node.engine.commands.release_hold(EVERYTHING, ACTOR)
    await wait(90)
    await node.engine.commands.release_hold(key, ACTOR)
    await wait(2)
    assert states(cluster) == {COMMITTED: 2}


@in_cluster
async def test_parent_keeps_its_timeout_under_the_hold(cluster):
    node = await cluster.add(**SLOW)
    await start_held(node, EVERYTHING, above(child_of("step"), minutes=80), 90)
    await wait(2)
    assert states(cluster) == {COMPENSATED: 2}
    assert cluster.saga().failure.reason == "TIMED_OUT"


@pytest.mark.parametrize("key", HOLDS, ids=str)
@in_cluster
async def test_later_hold_does_not_stop_the_timeout_of_a_child(cluster, key):
    node = await cluster.add(**SLOW)
    await start_parent(node, above(child_of("sleep", "step")))
    await wait(1)
    await node.engine.commands.place_hold(key, ACTOR)
    await wait(61)
    assert states(cluster) == {COMPENSATED: 2}


@pytest.mark.parametrize("scope", [HoldScope.DEFINITION, HoldScope.PARTICIPANT])
@in_cluster
async def test_unrelated_hold_does_not_stop_the_timeout_of_a_child(cluster, scope):
    node = await cluster.add(**SLOW)
    await start_held(node, HoldKey(scope, "other"), above(child_of("step", "wait")), 62)
    assert states(cluster) == {COMPENSATED: 2}


async def restored_during_a_call(cluster, saga):
    """Return the node of a ledger that was backed up while the family's first call was in flight."""
    await start_parent(first := await cluster.add(lambda _: asyncio.Event().wait()), saga)
    await asyncio.sleep(1)
    await first.engine.commands.place_hold(EVERYTHING, ACTOR, after_restore=True)
    first.ledger.is_down = True
    node = await cluster.add(heartbeat_interval_s=2, sweep_interval_s=5)
    await wait(1)
    await node.engine.commands.release_hold(EVERYTHING, ACTOR)
    return node


@pytest.mark.parametrize("generations", [1, 2])
@pytest.mark.parametrize(("form", "lost"), [("step", "step"), ("step", "pivot"), ("pivot", "step")])
@in_cluster
async def test_ancestors_wait_for_the_operator_of_a_restored_child(cluster, form, lost, generations):
    """The family may have committed after the backup."""
    saga = child_of(lost, at_most_once=True)
    if generations == 2:
        saga = above(saga, "middle", minutes=4, form=form)

    node = await restored_during_a_call(cluster, above(saga, minutes=5, form=form))
    await wait(12)

    assert states(cluster) == {RUNNING: generations + 1}
    assert not cluster.saga().dead_letters

    (letter,) = cluster.saga("s" + "~kid" * generations).dead_letters
    await node.engine.commands.resolve(letter.id, ACTOR, resolution=Resolution.HAPPENED, response=b"")
    await wait(1)
    assert states(cluster) == {COMMITTED: generations + 1}
    assert node.participants.calls == []


@in_cluster
async def test_timeout_of_a_parent_starts_over_once_the_operator_has_decided(cluster):
    node = await restored_during_a_call(cluster, above(child_of("step", "wait", at_most_once=True), minutes=5))
    await wait(9)
    (letter,) = cluster.saga("s~kid").dead_letters
    await node.engine.commands.resolve(letter.id, ACTOR, resolution=Resolution.HAPPENED, response=b"")
    await wait(4)
    assert states(cluster) == {RUNNING: 2}
    await wait(2)
    assert states(cluster) == {COMPENSATED: 2}


@pytest.mark.parametrize("is_nested", [False, True])
@in_cluster
async def test_parallel_wait_without_its_own_timeout_waits_for_the_operator(cluster, is_nested):
    saga = child_of("step", at_most_once=True)
    if is_nested:
        saga = above(saga, minutes=60)
    saga.wait_for("approved", ScenarioInput, after=())
    node = await restored_during_a_call(cluster, saga)
    await wait(70)
    (letter,) = cluster.saga("s~kid" if is_nested else "s").dead_letters
    await node.engine.commands.signal("s", ACTOR, step="approved", payload=b"")
    await node.engine.commands.resolve(letter.id, ACTOR, resolution=Resolution.HAPPENED, response=b"")
    await wait(1)
    assert set(states(cluster)) == {COMMITTED}


@in_cluster
async def test_parent_waits_for_the_operator_of_a_child_that_met_an_old_barrier_row(cluster):
    node = await cluster.add(
        lambda _: asyncio.sleep(0, AttemptResult(outcome=Outcome.UNKNOWN, reason=KEY_REUSED)), **SLOW
    )
    await start_parent(node, above(child_of("step"), minutes=5))
    await wait(90)
    assert states(cluster) == {RUNNING: 2}


@in_cluster
async def test_restored_parent_does_not_wait_for_other_dead_letters(cluster):
    """This outcome became unknown after the restore, so no lost write can have settled it."""

    async def lose_payment(request):
        return AttemptResult(outcome=Outcome.UNKNOWN) if request.step == "pay" else await succeed(request)

    node = await cluster.add(lose_payment, **SLOW)
    await start_parent(node, above(child_of("sleep", "pivot", at_most_once=True), minutes=30))
    await wait(1)
    await node.engine.commands.place_hold(EVERYTHING, ACTOR, after_restore=True)
    await node.engine.commands.release_hold(EVERYTHING, ACTOR)
    await wait(45)
    assert cluster.saga("s~kid").attention_required
    assert cluster.saga().failure.reason == "TIMED_OUT"
