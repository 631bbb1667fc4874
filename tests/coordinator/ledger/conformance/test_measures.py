"""The ledger's gauges, which exclude ended sagas."""

import pytest
from msgspec.structs import replace

from amends_coordinator.core.model.saga import IndexedIntents, Repair
from amends_coordinator.core.model.states import DeadLetterReason, IntentState, SagaState
from amends_coordinator.ports.ledger import Ledger
from amends_coordinator.ports.ledger.filters import SagaFilter
from amends_coordinator.ports.ledger.queues import QueueStates
from amends_coordinator.ports.ledger.waiting import WaitKind, WaitReason
from tests.support.ledger.commands import cause, letter, parked, put
from tests.support.ledger.sagas import after, intent, new, saga, succeeded, write

pytestmark = pytest.mark.conformance

ALL_OPEN = (SagaState.RUNNING, SagaState.COMPENSATING, SagaState.COMPENSATION_FAILED)


async def stalled_ids(ledger, **filters):
    page = await ledger.list_sagas(SagaFilter(stalled_since=after(50), **filters), limit=10, before=None)
    return {stored.saga.id for stored in page.sagas}


async def test_empty_ledger_reports_zero_for_each_state(ledger: Ledger) -> None:
    measures = await ledger.measure(after(0))
    assert measures.unfinished == dict.fromkeys(ALL_OPEN, 0)
    assert measures.open_dead_letter_count == 0
    assert measures.oldest_open_time is measures.oldest_due_time is measures.oldest_compensating_time is None


async def test_sagas_are_counted_by_state_until_they_end(ledger: Ledger) -> None:
    for number in range(4):
        await ledger.start(new(saga(f"order-{number}")))
    for number, time in ((1, 7), (2, 5)):
        value = replace(saga(f"order-{number}"), state=SagaState.COMPENSATING, failure=cause(time=after(time)))
        await ledger.append(write(value, 1))
    ended = replace(saga("order-3"), state=SagaState.COMMITTED, ended_time=after(9), due_time=None)
    await ledger.append(write(ended, 1))
    measures = await ledger.measure(after(10))
    assert measures.unfinished == {SagaState.RUNNING: 1, SagaState.COMPENSATING: 2, SagaState.COMPENSATION_FAILED: 0}
    assert measures.oldest_compensating_time == after(5)


async def test_oldest_due_time_covers_only_unowned_overdue_sagas(ledger: Ledger) -> None:
    await ledger.start(new(saga("order-1", due_time=after(1))))
    await ledger.start(new(saga("order-2", due_time=after(30)), owner=None))
    await ledger.start(new(saga("order-3", due_time=after(20)), owner=None))
    backward = replace(saga("order-4", due_time=after(25)), state=SagaState.COMPENSATING, failure=cause())
    await ledger.start(new(backward, owner=None))
    assert (await ledger.measure(after(10))).oldest_due_time is None
    assert (await ledger.measure(after(26))).oldest_due_time == after(20)


async def test_oldest_due_time_is_not_a_place_in_a_queue(ledger: Ledger) -> None:
    queued = replace(saga("order-1", due_time=after(1)), updated_time=after(60))
    await ledger.start(new(queued, owner=None))

    assert (await ledger.measure(after(61))).oldest_due_time == after(60)


async def test_oldest_stalled_time_covers_only_retried_calls(ledger: Ledger) -> None:
    first = intent("reserve")
    backoff = replace(first, next_attempt_time=after(99))
    intents = {
        "first-attempt": first,
        "poll": replace(succeeded(first, time=after(1)), state=IntentState.PENDING, next_attempt_time=after(99)),
        "signal": replace(backoff, state=IntentState.WAITING),
        "effect": replace(first, method="", attempt=2),
    }
    for name, each in intents.items():
        await ledger.start(new(replace(saga(name), intents=IndexedIntents.of([each]))))
    assert (await ledger.measure(after(10))).oldest_stalled_time is None
    assert await stalled_ids(ledger) == set(intents)
    assert await stalled_ids(ledger, without_waits=True) == set()

    for time, each in ((7, backoff), (5, replace(first, attempt=2))):
        await ledger.start(new(replace(saga(f"retried-{time}", time=after(time)), intents=IndexedIntents.of([each]))))
        assert (await ledger.measure(after(10))).oldest_stalled_time == after(time)
    assert await stalled_ids(ledger, without_waits=True) == {"retried-7", "retried-5"}


@pytest.mark.parametrize("filters", [{}, {"labels": {"team": "shop"}}], ids=["by state", "by label"])
async def test_without_waits_keeps_an_overdue_saga_and_a_retry_beside_a_wait(ledger, filters):
    wait = replace(intent("reserve"), state=IntentState.WAITING, next_attempt_time=after(99))
    backoff = replace(intent("authorize"), next_attempt_time=after(99))
    sagas = {
        "waiting": ([wait], after(99)),
        "overdue": ([replace(wait, next_attempt_time=after(20))], after(20)),
        "retrying": ([wait, backoff], after(99)),
        "parked": ([replace(intent("reserve"), state=IntentState.PARKED)], None),
    }
    for name, (intents, due_time) in sagas.items():
        written = replace(saga(name), intents=IndexedIntents.of(intents), due_time=due_time, labels={"team": "shop"})
        await ledger.start(new(written, owner=None))

    assert await stalled_ids(ledger, **filters) == set(sagas)
    assert await stalled_ids(ledger, without_waits=True, **filters) == {"overdue", "retrying"}


async def test_a_queue_decides_whether_its_sagas_are_stalled(ledger: Ledger) -> None:
    call = replace(intent("send"), method="m.Mail/Send", participant="mail")
    queue = "m.Mail/Send at mail"
    ledger_queue = WaitReason(WaitKind.SLOT, f"a slot for {queue}")
    hold = WaitReason(WaitKind.HOLD, "on hold (everything)")
    unsent = replace(call, next_attempt_time=after(0))
    sagas = {
        "not-begun": (ledger_queue, [], 0),
        "after-outage": (ledger_queue, [unsent], 1),
        "in-flight": (None, [replace(call, attempt=2)], 2),
        "in-backoff": (None, [unsent], 3),
        "failing": (ledger_queue, [replace(unsent, last_code="INTERNAL")], 4),
        "held": (hold, [unsent], 5),
    }

    for name, (waits_for, intents, time) in sagas.items():
        written = replace(saga(name, time=after(time)), intents=IndexedIntents.of(intents), due_time=after(0))
        written = replace(written, updated_time=after(time + len(intents)))
        await ledger.start(replace(new(written), waits_for=waits_for))

    async def stalled(**queues):
        return await stalled_ids(ledger, queues=QueueStates(**queues))

    assert await stalled() == {"after-outage", "in-flight", "in-backoff", "failing"}
    assert await stalled(moving=frozenset({queue})) == {"in-backoff", "failing"}
    assert await stalled(stuck=frozenset({queue}), stuck_ledger_queues=frozenset({ledger_queue.name})) == set(sagas) - {
        "held"
    }

    stuck = QueueStates(stuck=frozenset({queue}), stuck_ledger_queues=frozenset({ledger_queue.name}))
    assert await stalled_ids(ledger, queues=stuck, without_waits=True) == set(sagas) - {"held"}
    assert (await ledger.measure(after(50))).oldest_stalled_time == after(1)
    assert (await ledger.measure(after(50), frozenset({queue}))).oldest_stalled_time == after(3)
    assert await ledger.queue_sizes(after(50)) == {ledger_queue: (3, after(0)), hold: (1, after(6))}


async def test_open_dead_letters_are_counted(ledger: Ledger) -> None:
    for number in (3, 1, 2):
        await put(ledger, parked(f"order-{number}", letter(f"order-{number}", time=after(number))))
    measures = await ledger.measure(after(10))
    assert measures.open_dead_letter_count == 3
    assert measures.oldest_open_time == after(1)


async def test_calls_that_are_retried_are_counted_unless_a_queue_has_them(ledger: Ledger) -> None:
    call = replace(
        intent("send"), method="m.Mail/Send", participant="mail", created_time=after(1), updated_time=after(9)
    )
    failed = replace(call, last_error="down", next_attempt_time=after(60))
    ledger_queue = WaitReason(WaitKind.SLOT, "a slot for m.Mail/Send at mail")
    sagas = {
        "in-backoff": (failed, None, 60),
        "due": (replace(failed, next_attempt_time=after(20), last_code="INTERNAL"), None, 20),
        "in-flight-again": (replace(failed, next_attempt_time=None, created_time=after(0)), None, 60),
        "no-participant": (replace(failed, participant=""), None, 60),
        "first-attempt": (call, None, 60),
        "healthy-poll": (replace(failed, last_error=""), None, 60),
        "in-a-queue": (replace(failed, next_attempt_time=after(20)), ledger_queue, 20),
        "in-line-in-memory": (replace(failed, next_attempt_time=after(1), waits_for="a slot"), None, 60),
    }

    for name, (pending, waits_for, due) in sagas.items():
        written = replace(saga(name), intents=IndexedIntents.of([pending]), due_time=after(due))
        await ledger.start(replace(new(written), waits_for=waits_for))

    assert await ledger.retries(after(50)) == {
        ("mail", "m.Mail/Send"): (3, after(0), "INTERNAL"),
        ("", "m.Mail/Send"): (1, after(1), ""),
    }


async def test_a_stopped_saga_counts_once_whatever_its_failures(ledger: Ledger) -> None:
    failed = [letter("order-1", number, reason=DeadLetterReason.FAILED) for number in (1, 2)]
    await put(ledger, replace(parked("order-1", *failed), repair=Repair(failures=(cause(), cause()))))
    await put(ledger, parked("order-2"))

    assert (await ledger.measure(after(10))).stopped_count == 1
