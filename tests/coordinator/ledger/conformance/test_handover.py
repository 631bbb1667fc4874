"""A node that stops or crashes leaves its unloaded sagas as they are."""

import asyncio

import pytest
from msgspec.structs import replace

from amends_coordinator.core.model.saga import IndexedIntents
from amends_coordinator.core.model.states import IntentState, SagaState
from amends_coordinator.ledger.sql import handover
from amends_coordinator.ports.ledger import ClaimQuota, SupersededError
from amends_coordinator.ports.ledger.holds import HoldKey, HoldScope
from amends_coordinator.ports.ledger.waiting import from_column
from tests.support.ledger.sagas import START, after, intent, new, saga, write
from tests.support.ledger.storage import opened

pytestmark = [pytest.mark.conformance, pytest.mark.slow]

LATER = after(10**9)
HOLD = HoldKey(HoldScope.EVERYTHING).queue
QUOTA = from_column("shop")


def unloaded(saga_id, due_time=LATER, **changes):
    waiting = replace(intent("reserve"), **{"next_attempt_time": due_time} | changes)
    return replace(saga(saga_id), intents=IndexedIntents.of([waiting]), due_time=due_time)


async def claim(ledger, now, **options):
    return await ledger.claim(now=now, limit=50, held=frozenset(), **options)


@pytest.fixture(params=["stop", "crash"])
def hand_over(request, storage):
    async def hand_over(ledger, node="node-2"):
        await (ledger.close() if request.param == "stop" else storage.crash(ledger))
        successor = await opened(storage, node)
        await successor.release_orphans()
        return successor

    return hand_over


@pytest.mark.invariant("L1", "S7")
async def test_unloaded_sagas_are_not_written_and_wake_when_due(storage, hand_over):
    first = await opened(storage)
    sagas = {
        "retry": new(unloaded("retry")),
        "signal": new(unloaded("signal", state=IntentState.WAITING)),
        "effect": new(unloaded("effect", method="", next_attempt_time=None)),
        "parked": new(unloaded("parked", None, state=IntentState.PARKED)),
        "held": replace(new(unloaded("held", START)), waits_for=HOLD),
        "queued": replace(new(unloaded("queued", START)), waits_for=QUOTA),
    }
    await asyncio.gather(*map(first.start, sagas.values()))
    before = [await first.load(saga_id) for saga_id in sagas]
    second = await hand_over(first)
    await second.reschedule_future(after(1))

    assert await claim(second, after(1), room=ClaimQuota(each=9, left={HOLD: 0, QUOTA: 0})) == []
    assert [await second.load(saga_id) for saga_id in sagas] == [replace(each, owner=None) for each in before]
    assert (await second.measure(after(1))).oldest_due_time == START

    woken = {each.saga.id: (each.owner, each.version, each.crash_count) for each in await claim(second, LATER)}
    assert woken == dict.fromkeys(sagas.keys() - {"parked"}, ("node-2", 2, 0))
    with pytest.raises(SupersededError):
        await second.append(write(unloaded("retry"), 1))
    await second.close()


async def test_interrupted_sagas_are_found_on_every_page(storage, hand_over, monkeypatch):
    """L1: a timer that is newer than its saga was set before the clock went back."""
    monkeypatch.setattr(handover, "SLICE", 2)
    first = await opened(storage)
    interrupted = [unloaded("timer", updated_time=after(5))]
    for state in (SagaState.RUNNING, SagaState.COMPENSATING, SagaState.COMPENSATED):
        for number in range(3):
            await first.start(new(replace(unloaded(f"{state}-{number}-unloaded"), state=state)))
            interrupted.append(replace(saga(f"{state}-{number}", due_time=LATER), state=state))

    await asyncio.gather(*(first.start(new(each)) for each in interrupted))
    second = await hand_over(first)
    assert {each.saga.id for each in await claim(second, after(1))} == {each.id for each in interrupted}
    await second.close()


async def test_saga_that_crashes_its_node_while_loading_counts_crashes(storage):
    """L2: it never has a call in flight."""
    ledger = await opened(storage)
    await ledger.start(new(unloaded("poison")))
    for crashes in range(3):
        await storage.crash(ledger)
        ledger = await opened(storage, f"next-{crashes}")
        assert [each.crash_count for each in await claim(ledger, LATER)] == [crashes]
    await ledger.close()
