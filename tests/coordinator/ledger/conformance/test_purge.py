"""Which sagas retention purges, and what remains of them."""

from __future__ import annotations

import dataclasses
from types import MappingProxyType

import pytest
from msgspec.structs import replace

from amends_coordinator.auth.audit import audit_entry
from amends_coordinator.core.model.ids import Instant, NodeId, SagaId
from amends_coordinator.core.model.saga import NO_INTENTS, Failure, IndexedIntents, Saga
from amends_coordinator.core.model.states import SagaState
from amends_coordinator.ports.ledger import AuditEntry, InputHash, Ledger, NodeFencedError, StoredSaga
from tests.support.ledger.contents import count_by_state
from tests.support.ledger.sagas import NODE, after, full, new, saga, stored, succeeded, write
from tests.support.ledger.storage import LedgerStorage, opened

pytestmark = [pytest.mark.conformance, pytest.mark.version_matrix]

LATER = after(1_000_000)
HASH = InputHash(value=b"\x01hash", recipe="sha256-v1")


def ended(saga_id: str, *, time: Instant, state: SagaState = SagaState.COMMITTED) -> Saga:
    begun = saga(saga_id)
    return replace(
        begun,
        state=state,
        labels=MappingProxyType({"team": "shop"}),
        baggage="tenant=acme",
        metadata=(("x-tenant", "acme"),),
        output=b"\x00output",
        intents=IndexedIntents.of([succeeded(begun.intents[0], time=time)]),
        due_time=None,
        updated_time=time,
        ended_time=time,
    )


async def put(ledger: Ledger, value: Saga) -> None:
    begun = replace(saga(value.id), labels=value.labels, baggage=value.baggage, metadata=value.metadata)
    await ledger.start(replace(new(begun), participants=("carrier",)))
    await ledger.append(replace(write(value, 1), dead_letters=value.dead_letters))


async def is_purged(ledger: Ledger, saga_id: str) -> bool:
    found = await ledger.load(SagaId(saga_id))
    assert found is not None
    return found.purged is not None


async def test_purged_saga_keeps_its_row(storage: LedgerStorage) -> None:
    """S8, S9: the outcome and times remain, and all payload data is removed."""
    ledger = await opened(storage)
    failure = Failure(
        step=None,
        reason="TIMED_OUT",
        status_code="",
        message="card 4111 declined",
        time=after(4),
        metadata=(("card", "4111"),),
    )
    settled = tuple(replace(letter, closed_time=after(8)) for letter in full("order-1").dead_letters)
    whole = replace(
        ended("order-1", time=after(9), state=SagaState.COMPENSATED),
        failure=failure,
        unproven=True,
        dead_letters=settled,
    )
    await put(ledger, whole)
    assert await ledger.purge(ended_before=after(10), limit=10) == 1
    left = replace(
        whole,
        input=b"",
        baggage="",
        metadata=(),
        output=None,
        labels=MappingProxyType({}),
        intents=NO_INTENTS,
        failure=replace(failure, message="", metadata=()),
        dead_letters=tuple(replace(letter, last_error="") for letter in settled),
    )
    stub = replace(stored(left, 3), purged=HASH)
    assert await ledger.load(SagaId("order-1")) == stub
    assert await ledger.purge(ended_before=LATER, limit=10) == 0, "nothing is emptied twice"
    await ledger.close()

    again = await opened(storage, NodeId("node-2"))
    assert await again.load(SagaId("order-1")) == stub, "nobody owns or claims it"
    assert list(await again.claim(now=LATER, limit=10, held=frozenset())) == []
    await again.close()


async def test_start_returns_purged_saga(ledger: Ledger) -> None:
    """S9: the id stays in use, and the input hash remains for comparison."""
    await put(ledger, ended("order-1", time=after(9)))
    await ledger.purge(ended_before=LATER, limit=10)
    started = await ledger.start(new(saga("order-1"), request="request-2"))
    assert not started.started
    assert started.stored.purged == HASH
    assert started.stored.saga.state == SagaState.COMMITTED
    assert started.stored.saga.intents == ()


async def test_only_old_finished_sagas_are_purged(ledger: Ledger) -> None:
    """L1: sagas that are recent, dead-lettered or have work left are kept."""
    letters = full("x").dead_letters
    open_letter = replace(letters[0], closed_time=None)
    kept = (
        saga("runs"),
        replace(ended("stuck", time=after(1), state=SagaState.COMPENSATION_FAILED), ended_time=None),
        replace(ended("attention", time=after(1)), dead_letters=(replace(open_letter, id=letters[0].id),)),
        replace(ended("apologises", time=after(1), state=SagaState.COMPENSATED), due_time=after(2)),
        ended("young", time=after(10)),
    )

    for value in (*kept, ended("old", time=after(9))):
        await put(ledger, value)

    assert await ledger.purge(ended_before=after(10), limit=10) == 1
    assert await is_purged(ledger, "old")
    assert not any([await is_purged(ledger, value.id) for value in kept])


def audit_of(saga_id: str, entry_id: str = "entry-1") -> AuditEntry:
    entry = audit_entry("PurgeSaga", "operator", LATER)
    return dataclasses.replace(entry, id=entry_id, saga_id=SagaId(saga_id))


async def audited_ids(ledger: Ledger) -> list[str]:
    page = await ledger.list_audit_entries(None, limit=10, before=None)
    return [entry.id for entry in page.entries]


async def test_one_saga_is_purged_as_retention_would_and_audited_once(ledger: Ledger) -> None:
    for saga_id in ("by-operator", "by-retention"):
        await put(ledger, ended(saga_id, time=after(9)))
    saga_id = SagaId("by-operator")

    assert await ledger.purge_saga(saga_id, audit_of(saga_id))
    assert await ledger.purge_saga(saga_id, audit_of(saga_id)), "a repeat after a lost commit finds its entry"
    assert not await ledger.purge_saga(saga_id, audit_of(saga_id, "entry-2"))
    assert await audited_ids(ledger) == ["entry-1"]

    assert await ledger.purge(ended_before=LATER, limit=10) == 1
    by_retention = await ledger.load(SagaId("by-retention"))
    assert by_retention is not None
    assert await ledger.load(saga_id) == replace(by_retention, saga=replace(by_retention.saga, id=saga_id))


async def test_a_saga_with_work_left_is_not_purged_by_its_id(ledger: Ledger) -> None:
    open_letter = replace(full("attention").dead_letters[0], closed_time=None)
    kept = (
        saga("runs"),
        replace(ended("attention", time=after(1)), dead_letters=(open_letter,)),
        replace(ended("apologises", time=after(1), state=SagaState.COMPENSATED), due_time=after(2)),
    )

    for value in kept:
        await put(ledger, value)
        assert not await ledger.purge_saga(value.id, audit_of(value.id))
        assert not await is_purged(ledger, value.id)

    assert not await ledger.purge_saga(SagaId("missing"), audit_of("missing"))
    assert await audited_ids(ledger) == []


async def test_purge_takes_oldest_first(ledger: Ledger) -> None:
    """L2: each batch is bounded."""
    for number in range(5):
        await put(ledger, ended(f"order-{number}", time=after(10 - number)))
    assert await ledger.purge(ended_before=LATER, limit=3) == 3
    assert [await is_purged(ledger, f"order-{number}") for number in range(5)] == [False, False, True, True, True]
    assert await ledger.purge(ended_before=LATER, limit=3) == 2
    assert await ledger.purge(ended_before=LATER, limit=3) == 0


async def test_purged_saga_keeps_its_state(ledger: Ledger) -> None:
    """S8: a final state never changes."""
    await put(ledger, ended("order-1", time=after(9)))
    await ledger.purge(ended_before=LATER, limit=10)
    assert await count_by_state(ledger) == {SagaState.COMMITTED: 1}


async def test_fenced_node_cannot_purge(storage: LedgerStorage) -> None:
    """S7: fencing applies to retention."""
    ledger = await opened(storage)
    await put(ledger, ended("order-1", time=after(9)))
    storage.fence(NODE)
    with pytest.raises(NodeFencedError):
        await ledger.purge(ended_before=LATER, limit=10)
    found = await ledger.load(SagaId("order-1"))
    assert isinstance(found, StoredSaga)
    assert found.purged is None
    await storage.crash(ledger)
