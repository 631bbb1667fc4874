"""S4: an unknown attempt may have run at an old instance that lacks the declared barrier."""

import asyncio
from dataclasses import replace

import pytest

from amends import Guarantee, Retry, Saga
from amends.v1 import saga_pb2
from amends_coordinator.engine.registry.registry import Registry
from tests.sdk.barrier.sagas.bank import (
    ONCE,
    SECOND,
    Debit,
    Network,
    debit,
    debit_with_lookup,
    entries,
    refuse,
    rehearse,
    undeclared_debit,
)
from tests.support.waiting import pause

COMMITTED = saga_pb2.Saga.STATE_COMMITTED
COMPENSATED = saga_pb2.Saga.STATE_COMPENSATED


@pytest.fixture
def old(monkeypatch, bank):
    """An old instance, listed last. It serves the calls between `start` and `stop`."""

    class Old:
        def start(self):
            bank.guard = "none"

        def stop(self):
            bank.guard = "transaction"

    def instances(registry, **where):
        found = listed(registry, **where)
        return [*found, replace(found[0], barrier_methods=frozenset())] if bank.guard == "none" else found

    listed = Registry.instances
    monkeypatch.setattr(Registry, "instances", instances)
    return Old()


def play(saga, request, network=None):
    async def body(rehearsal):
        return await rehearsal.client.get((await rehearsal.run(saga, request)).saga_id)

    return rehearse(body, network)


def pay(step=debit, **options):
    saga = Saga("pay", input=Debit)
    saga.step("debit", step(saga.input), **options)
    return saga


@pytest.mark.parametrize("starts", ["before the saga", "after the attempt was announced"])
def test_retry_at_the_new_instance_is_unproven(old, starts):
    if starts == "before the saga":
        old.start()
    end = play(pay(), Debit(5), Network(replies=["action 1"], before={"action 1": old.start, "action 2": old.stop}))
    assert end.state == COMMITTED
    assert end.unproven
    assert entries() == [5, 5]


def test_retry_at_the_old_instance_is_unproven(old):
    end = play(pay(), Debit(5), Network(replies=["action 1"], before={"action 2": old.start}))
    assert end.state == COMMITTED
    assert end.unproven
    assert entries() == [5, 5]


def test_missing_row_is_unproven(old):
    old.start()
    end = play(pay(retry=ONCE), Debit(5), Network(replies=["action"], before={"compensation": old.stop}))
    assert end.state == COMPENSATED
    assert end.unproven
    assert entries() == [5]


def test_repeated_compensation_is_unproven(old):
    saga = pay()
    saga.read_only("check", refuse(saga.input))
    network = Network(replies=["compensation 1"], before={"compensation 1": old.start, "compensation 2": old.stop})
    assert play(saga, Debit(5), network).unproven
    assert entries() == [5, -5, -5]


def test_later_seal_does_not_reject_a_pivot(old):
    """The old instance's attempt is no longer among those that the ledger keeps."""
    saga = Saga("pay", input=Debit, timeout=3600 * SECOND)
    retry = Retry(maximum_attempts=40, total_timeout=3000 * SECOND)
    saga.pivot("debit", debit_with_lookup(saga.input), retry=retry)
    lost = [f"action {number}" for number in range(1, 41) if number != 8]
    looked_up = asyncio.Event()

    async def body(rehearsal):
        handle = await rehearsal.client.start(saga, Debit(5))
        await looked_up.wait()
        while not (found := await rehearsal.client.get(handle.saga_id)).dead_letters:
            await pause()
        return found

    end = rehearse(
        body,
        Network(
            requests=lost,
            replies=["action 8"],
            before={"action 8": old.start, "action 9": old.stop, "lookup": looked_up.set},
        ),
    )

    assert [letter.reason for letter in end.dead_letters] == [saga_pb2.DeadLetter.REASON_OUTCOME_UNKNOWN]
    assert end.state == saga_pb2.Saga.STATE_RUNNING
    assert entries() == [5]


def test_adopted_attempt_is_unproven_after_the_old_instance_has_gone(old):
    class Hanging(Network):
        async def call(self, site, send):
            answer = await send()
            return await asyncio.Future() if site.attempt == 1 else answer

    async def body(rehearsal):
        handle = await rehearsal.client.start(pay(timeout=60 * SECOND), Debit(5))
        while not entries():
            await pause()
        rehearsal.kill()
        old.stop()
        await handle.wait()
        return await rehearsal.client.get(handle.saga_id)

    old.start()
    end = rehearse(body, Hanging())
    assert end.state == COMMITTED
    assert end.unproven
    assert entries() == [5, 5]


def test_answered_attempt_at_the_old_instance_is_proof(old):
    old.start()
    assert not play(pay(), Debit(5)).unproven


@pytest.mark.parametrize("saga", [pay(), pay(undeclared_debit, guarantee=Guarantee.BARRIER)])
def test_retry_behind_a_real_barrier_is_proof(saga):
    end = play(saga, Debit(5), Network(replies=["action 1"]))
    assert end.state == COMMITTED
    assert not end.unproven
    assert entries() == [5]
