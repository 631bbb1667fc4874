"""Claims and purges are bounded by the size of their sagas."""

import asyncio

import pytest
from msgspec.structs import replace

from amends_coordinator.core.model.ids import item_name
from amends_coordinator.core.model.saga import IndexedIntents
from amends_coordinator.core.model.states import SagaState
from amends_coordinator.ledger import claims
from amends_coordinator.ledger.sql.write import decision_queue, tasks
from amends_coordinator.ports.ledger import ClaimQuota
from amends_coordinator.sizes import saga_bytes
from tests.coordinator.ledger.conformance.holds import RESTORE, audit
from tests.support.ledger.sagas import after, intent, new, saga

pytestmark = pytest.mark.conformance

SHAPES = {
    "input": {"input": b"x" * 80_000},
    "response": {"intents": IndexedIntents.of([replace(intent("reserve"), response=b"x" * 80_000)])},
    "rows": {"intents": IndexedIntents.of(intent(item_name("reserve", number)) for number in range(60))},
}
LARGE = [f"large-{number}" for number in range(5)]

sql_only = pytest.mark.parametrize("storage", ["sqlite", "postgresql"], indirect=True)


async def fill(ledger, shape="input", **changes):
    """Store large sagas and then a small one, and return the size of a large one."""
    large = [replace(saga(name, time=after(at)), **SHAPES[shape], **changes) for at, name in enumerate(LARGE)]
    small = replace(saga("small", time=after(9)), **changes)
    await asyncio.gather(*(ledger.start(new(each, owner=None)) for each in (*large, small)))
    return saga_bytes(large[0])


async def claim(ledger, held=(), limit=9, **room):
    found = await ledger.claim(now=after(10**10), limit=limit, held=frozenset(held), room=ClaimQuota(each=9, **room))
    return [each.saga.id for each in found], found.has_more, found.skipped_large


@pytest.mark.parametrize("shape", SHAPES)
async def test_large_sagas_wait_in_order_and_hide_no_small_one(ledger, shape):
    """L1, L2: they have timed out, which lifts a quota but not the limit on memory."""
    size = await fill(ledger, shape)
    for _ in range(2):
        assert await claim(ledger, limit=2, large_bytes=0) == (["small"], False, True)
    assert (await ledger.load(LARGE[0])).version == 1
    assert await claim(ledger, large_bytes=size) == ([LARGE[0], "small"], False, True)
    assert await claim(ledger, large_bytes=size + 1) == ([*LARGE[:2], "small"], False, True)
    assert await claim(ledger, LARGE, large_bytes=0) == (["small"], False, False)


async def test_oversized_sagas_hide_no_other(ledger):
    size = await fill(ledger)
    await ledger.start(new(replace(saga("fits", time=after(8)), input=b"x" * 70_000), owner=None))
    room = ClaimQuota(each=9, largest_bytes=size - 1)
    found = await ledger.claim(now=after(10**10), limit=9, held=frozenset(), room=room)
    assert [each.saga.id for each in found] == ["fits", "small"]
    assert not found.has_more
    assert not found.skipped_large
    assert found.skipped_oversized


async def test_one_claim_loads_one_batch(ledger, monkeypatch):
    monkeypatch.setattr(claims, "LARGE_BATCH_BYTES", 3 * await fill(ledger))
    assert await claim(ledger) == ([*LARGE[:3], "small"], True, True)
    assert await claim(ledger, [*LARGE[:3], "small"]) == (LARGE[3:], False, False)
    await ledger.start(new(saga("older", time=after(-1))))
    assert await claim(ledger, small_bytes=1) == (["older"], True, False)


@sql_only
async def test_large_writes_are_split_and_a_small_one_goes_ahead(ledger, monkeypatch):
    monkeypatch.setattr(decision_queue, "LARGE_BATCH_BYTES", 100_000)
    await fill(ledger)
    assert ledger.statistics.batches == 3
    assert ledger.statistics.largest_batch == 3


@sql_only
async def test_long_backlog_is_measured_in_several_claims(ledger, monkeypatch):
    monkeypatch.setattr(tasks, "LISTED_AS_LARGE_PER_CLAIM", 3)
    await fill(ledger)
    assert await claim(ledger, limit=2, large_bytes=0) == ([], True, True)
    assert await claim(ledger, limit=4, large_bytes=0) == ([], True, True)
    assert (await claim(ledger, limit=6, large_bytes=0))[0] == ["small"]


@sql_only
async def test_paused_sagas_resume_in_batches(ledger, monkeypatch):
    monkeypatch.setattr(claims, "LARGE_BATCH_BYTES", 2 * await fill(ledger))
    await ledger.place_hold(RESTORE, audit(1))
    await ledger.release_hold(RESTORE.key, audit(2))
    for paused in (3, 1, 0):
        assert (await claim(ledger, large_bytes=0))[:2] == (["small"], paused > 0)
        assert sum([(await ledger.load(name)).paused_time is not None for name in LARGE]) == paused


@sql_only
@pytest.mark.parametrize("shape", ["input", "rows"])
async def test_one_purge_removes_one_batch(ledger, monkeypatch, shape):
    size = await fill(ledger, shape, state=SagaState.COMMITTED, due_time=None, ended_time=after(10))
    monkeypatch.setattr(claims, "LARGE_BATCH_BYTES", 2 * size)
    assert [await ledger.purge(ended_before=after(11), limit=9) for _ in range(4)] == [3, 2, 1, 0]
