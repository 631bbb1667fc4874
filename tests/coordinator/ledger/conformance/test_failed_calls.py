"""The sagas that a method holds up, and the open intents that a list describes."""

import pytest
from msgspec.structs import replace

from amends_coordinator.core.model.saga import IndexedIntents
from amends_coordinator.core.model.states import Direction, IntentState
from amends_coordinator.ports.ledger.failed_calls import SAMPLE_SIZE
from amends_coordinator.ports.ledger.filters import SagaFilter
from amends_coordinator.ports.ledger.queues import QueueStates
from amends_coordinator.ports.ledger.waiting import WaitKind, WaitReason
from tests.support.ledger.sagas import after, intent, new, saga

pytestmark = pytest.mark.conformance

SEND = "m.Mail/Send"
QUEUE = WaitReason(WaitKind.SLOT, f"a slot for {SEND} at mail")
STUCK = QueueStates(stuck=frozenset({f"{SEND} at mail"}), stuck_ledger_queues=frozenset({QUEUE.name}))
CALL = replace(intent("send"), method=SEND, participant="mail")
FAILED = replace(CALL, last_error="down", next_attempt_time=after(60))
GIVEN_UP = replace(FAILED, state=IntentState.UNKNOWN)
LOOKUP = replace(CALL, direction=Direction.LOOKUP, method="m.Mail/Find")


async def store(ledger, saga_id, *calls, waits_for=None):
    written = replace(saga(saga_id), intents=IndexedIntents.of(calls), due_time=after(60))
    await ledger.start(replace(new(written), waits_for=waits_for))


async def test_the_count_and_the_filter_agree(ledger):
    await store(ledger, "two-calls", FAILED, replace(FAILED, step="send_2"))
    await store(ledger, "no-message", replace(FAILED, last_error="", last_code="INTERNAL"))
    await store(ledger, "looked-up", GIVEN_UP, LOOKUP)
    await store(ledger, "settling", GIVEN_UP, replace(LOOKUP, last_code="NOT_FOUND"))
    await store(ledger, "parked", replace(FAILED, state=IntentState.PARKED))
    await store(ledger, "held", FAILED, waits_for=WaitReason(WaitKind.HOLD, "on hold"))
    await store(ledger, "first-attempt", CALL)
    await store(ledger, "backlog", waits_for=QUEUE)

    failed = {"two-calls", "no-message", "looked-up"}
    for queues, expected in ((QueueStates(), failed), (STUCK, failed | {"first-attempt", "backlog"})):
        methods = await ledger.failed_calls(queues)
        page = await ledger.list_sagas(SagaFilter(failing_method=SEND, method_queues=queues), limit=10, before=None)

        assert list(methods) == [SEND]
        assert methods[SEND].saga_count == len(expected)
        assert {stored.saga.id for stored in page.sagas} == expected


async def test_a_failed_call_is_first_among_many_open_intents(ledger):
    await store(ledger, "wide", *(replace(CALL, step=f"item.{number}") for number in range(20)), FAILED)
    await store(ledger, "idle", GIVEN_UP)

    found = await ledger.open_intents(["wide", "idle", "missing"])

    assert list(found) == ["wide"]
    assert len(found["wide"]) == SAMPLE_SIZE
    assert found["wide"][0].last_error == "down"
