"""Workers resume their cached runs over real gRPC, and the node does not read a waiting function's rows again."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta

import pytest

from amends import ParticipantServer, RunningSaga, Service, Signal
from amends._functions import worker
from amends._functions.runs.replaying_run import MIN_CACHED_OUTCOMES
from amends_coordinator.ledger.sql import recent_sagas
from amends_coordinator.ledger.sql.ledger import SqlLedger
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import pause

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

TURN_COUNT = 24
WARM_TURN = 16
HOUR = timedelta(hours=1)
renewal = Signal("renewal", int)


def billing(charged, turn_counts):
    service = Service("cache.Billing", barrier=False)

    @service.step
    async def charge(cents: int) -> None:
        charged.append(cents)

    @service.saga(timeout=HOUR, signals=[renewal])
    async def subscription(saga: RunningSaga) -> int:
        total = 0
        for turn in range(TURN_COUNT):
            turn_counts[turn] += 1
            event = await saga.receive(renewal)
            await saga.call(charge(event.value), compensation=False)
            total += event.value
        return total

    return service, subscription


@pytest.mark.parametrize("worker_count", [1, 2])
async def test_old_function_costs_no_replay_and_no_full_load(tmp_path, monkeypatch, worker_count):
    monkeypatch.setattr(recent_sagas, "KEEP_S", 0)  # Each wait is longer than that.
    charged = []
    turn_counts = Counter()
    loading_turns = set()
    load = SqlLedger._load

    async def recording(ledger, ids, **options):
        if ids:
            loading_turns.add(len(charged))
        return await load(ledger, ids, **options)

    monkeypatch.setattr(SqlLedger, "_load", recording)

    async with in_process_coordinator(tmp_path) as node, AsyncExitStack() as stack:
        for _ in range(worker_count):
            server = ParticipantServer("billing", coordinator=node.address)
            service, subscription = billing(charged, turn_counts)
            server.add(service)
            await stack.enter_async_context(server)
            await server.announced()
        handle = await node.client.start(subscription())

        for turn in range(TURN_COUNT):
            while not (len(charged) == turn and (await handle.get()).suspended):
                await pause()
            await handle.signal(renewal, turn, event_id=str(turn))
        assert await handle.result(HOUR) == sum(range(TURN_COUNT))

    assert charged == list(range(TURN_COUNT))
    # A launch may overtake the response to `EndRun`, and a read may overtake the end of a write. Both are rare.
    late_turns = range(WARM_TURN, TURN_COUNT - 1)
    assert turn_counts[WARM_TURN] < len(late_turns)
    assert not loading_turns.issuperset(late_turns)


async def test_abort_frees_the_lock_of_a_cached_run_and_closes_its_dead_letter(tmp_path, monkeypatch):
    monkeypatch.setattr(worker, "END_CHECK_INTERVAL_S", 0.05)
    service = Service("cache.Imports", barrier=False)
    lock = asyncio.Lock()

    @service.saga(timeout=HOUR, signals=[renewal])
    async def import_file(saga: RunningSaga) -> None:
        for _ in range(MIN_CACHED_OUTCOMES):
            await saga.sleep("warm_up", timedelta())
        async with lock:
            await saga.receive(renewal, deadline=datetime.max.replace(tzinfo=UTC))

    async with in_process_coordinator(tmp_path) as node:
        server = ParticipantServer("imports", coordinator=node.address)
        server.add(service)
        async with server:
            await server.announced()
            handle = await node.client.start(import_file())
            while not (letters := (await handle.get()).dead_letters):
                await pause()
            assert [letter.error_reason for letter in letters] == ["WAIT_TOO_LONG"]
            assert lock.locked()

            await handle.abort()
            await handle.wait()
            async with asyncio.timeout(60), lock:
                assert not (await handle.get()).attention_required
