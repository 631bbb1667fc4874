"""An open saga stays in memory between its client's requests, within limits."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from amends.testing import Rehearsal, run
from amends.v1.saga_pb2 import Saga
from amends_coordinator.engine.execution import idle_sagas
from amends_coordinator.ledger.memory.watched import WatchedLedger
from scenario.v1.scenario_pb2 import DoRequest, ScenarioInput
from tests.support.api.client_driven import NamedSteps, RawClient, packed
from tests.support.scenarios.sagas import steps as declared


@asynccontextmanager
async def rehearsed(**settings):
    """Yield a rehearsal, and a function that lists the sagas in memory."""
    async with Rehearsal({"steps": [NamedSteps()]}, settings=settings) as rehearsal:

        async def loaded():
            await asyncio.sleep(0.01)
            return sorted(rehearsal._incarnation.coordinator._engine._supervisor.held)

        yield rehearsal, loaded


def test_active_client_causes_no_ledger_read(monkeypatch):
    async def main():
        async with rehearsed() as (rehearsal, loaded):
            monkeypatch.setattr(WatchedLedger, "load", lambda *_: pytest.fail("the saga was read"))
            client = await RawClient(rehearsal.channel).open()
            for name in "abc":
                await asyncio.sleep(4)
                await client.execute(name, 1)
            assert (await client.commit()).state == Saga.STATE_COMMITTED
            assert await loaded() == []

    run(main)


def test_idle_saga_leaves_memory_and_continues_later():
    async def main():
        async with rehearsed() as (rehearsal, loaded):
            client = await RawClient(rehearsal.channel).open()
            await asyncio.sleep(3)
            await RawClient(rehearsal.channel, "t").open()
            assert await loaded() == ["s", "t"]
            await asyncio.sleep(3)
            assert await loaded() == ["t"]
            await asyncio.sleep(3)
            assert await loaded() == []
            await client.execute("a")
            assert (await client.commit()).state == Saga.STATE_COMMITTED

    run(main)


@pytest.mark.parametrize(("slots", "kept"), [(8, ["s18", "s19"]), (1, [])])
def test_idle_sagas_leave_most_slots_to_others(slots, kept):
    """L2. Their short idle timeout would otherwise keep them all in memory."""

    async def main():
        async with rehearsed(max_running_sagas=slots) as (rehearsal, loaded):
            clients = [await RawClient(rehearsal.channel, f"s{number}").open(idle_s=4) for number in range(20)]
            assert await loaded() == kept
            async with asyncio.timeout(3):  # less than a sweep interval
                await rehearsal.client.run(declared("a"), ScenarioInput())
                for client in clients:
                    await client.execute("a")
                assert {(await client.commit()).state for client in clients} == {Saga.STATE_COMMITTED}

    run(main)


def test_size_limit_unloads_the_oldest_but_never_the_only_saga(monkeypatch):
    monkeypatch.setattr(idle_sagas, "LIMIT_BYTES", 1_000_000)

    async def main():
        async with rehearsed() as (rehearsal, loaded):
            first, second, third = [await RawClient(rehearsal.channel, name).open() for name in "abc"]
            large = packed(DoRequest(name="x" * 150_000))  # stored as the step, the request and twice in the response
            await first.execute("a", request=large)
            assert await loaded() == ["a", "b", "c"]
            await second.execute("a", request=large)
            await third.keep_alive()
            assert await loaded() == ["b", "c"]
            await second.execute("b", request=large)
            assert await loaded() == ["b"]

    run(main)


def test_abort_reaches_a_saga_that_was_just_opened():
    async def main():
        async with rehearsed() as (rehearsal, loaded):
            client = await RawClient(rehearsal.channel).open()
            async with asyncio.timeout(0.5):
                await client.abort()
                assert (await client.finished()).state == Saga.STATE_COMPENSATED
            assert await loaded() == []

    run(main)


def test_unloaded_saga_still_times_out():
    """S12."""

    async def main():
        async with rehearsed(max_running_sagas=1) as (rehearsal, _):
            client = await RawClient(rehearsal.channel).open(idle_s=2)
            async with asyncio.timeout(30):
                assert (await client.finished()).failure.reason == "IDLE_TIMEOUT"

    run(main)
