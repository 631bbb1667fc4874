"""Pauses and clock steps do not harm healthy sagas."""

import asyncio
import time
from datetime import timedelta

import pytest

from amends import Retry, Saga
from amends_coordinator.core.model.states import SagaState
from amends_coordinator.ledger.factory import open_ledger, upgrade
from amends_coordinator.ledger.memory.ledger import MemoryLedger
from amends_coordinator.ports.engine import StartRequest
from amends_coordinator.system import SystemClock
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.engine.running import LOST, REFUSED, running_engine, stored, succeed
from tests.support.scenarios.sagas import Do, steps
from tests.support.waiting import eventually, pause

pytestmark = pytest.mark.unit

SECOND = timedelta(seconds=1)
ONE_SECOND_BUDGET = Retry(initial_delay=SECOND / 100, maximum_delay=SECOND / 100, total_timeout=SECOND)


class SteppedClock(SystemClock):
    offset_s = 0

    def now(self):
        return super().now() + self.offset_s * 1_000_000


async def run_saga(node):
    saga = steps("a", "b", attempt_timeout=60 * SECOND, retry=ONE_SECOND_BUDGET, undo_retry=ONE_SECOND_BUDGET)
    definition = await node.ledger.put_definition(stored(saga))
    await node.engine.start(StartRequest(saga_id="s", definition=definition, input=b""))
    return (await node.end("s")).saga


@pytest.mark.parametrize("pause_s", [2, 120], ids=["within_timeout", "past_timeout"])
@pytest.mark.parametrize(
    ("paused_key", "state"), [("s/a/action", SagaState.COMMITTED), ("s/a/compensation", SagaState.COMPENSATED)]
)
async def test_pause_during_a_call_is_not_charged(pause_s, paused_key, state):
    """S12: the pause is longer than the whole retry budget."""
    clock = SteppedClock()

    async def answer(request):
        if request.key == paused_key and request.attempt == 1:
            clock.offset_s += pause_s
            return LOST
        return REFUSED if request.step == "b" and state is SagaState.COMPENSATED else await succeed(request)

    async with running_engine(MemoryLedger(), answer=answer, clock=clock) as node:
        saga = await run_saga(node)
    assert saga.state == state
    assert saga.dead_letters == ()


async def test_slow_insert_is_not_charged():
    """S12: the first attempt is announced by the insert, long before it is sent."""
    clock = SteppedClock()

    class SlowInsert(MemoryLedger):
        async def start(self, new):
            clock.offset_s += 32
            return await super().start(new)

    async def answer(request):
        return LOST if request.attempt == 1 else await succeed(request)

    async with running_engine(SlowInsert(), answer=answer, clock=clock) as node:
        assert (await run_saga(node)).state is SagaState.COMMITTED


async def test_slow_participant_is_not_a_pause():
    """L1: a long call on a running coordinator still spends the budget."""

    async def answer(request):
        end_s = time.monotonic() + 1
        await eventually(lambda: time.monotonic() > end_s, what="the budget has passed")
        return LOST

    async with running_engine(MemoryLedger(), answer=answer) as node:
        assert (await run_saga(node)).failure.reason == "OUTCOME_UNKNOWN"


async def test_forward_step_purges_nothing_early():
    clock = SteppedClock()
    purged = []

    class Recording(MemoryLedger):
        async def purge(self, **arguments):
            purged.append(await super().purge(**arguments))
            return purged[-1]

    async with running_engine(Recording(), clock=clock, retention_s=5) as node:
        await run_saga(node)
        clock.offset_s += 365 * 86_400
        purged.clear()
        await eventually(lambda: bool(purged), what="a retention pass")
    assert purged[0] == 0


async def test_restart_with_an_earlier_clock_resumes_at_once():
    """L1: every stored time lies a day in the future."""
    ledger = MemoryLedger()
    ahead = SteppedClock()
    ahead.offset_s = 86_400
    async with running_engine(ledger, answer=lambda _: asyncio.Event().wait(), clock=ahead) as node:
        await node.start("s")
    async with running_engine(MemoryLedger(ledger.store), node="node-2") as node:
        assert (await node.end("s")).saga.state is SagaState.COMMITTED


RETRY_IN_3_S = Retry(initial_delay=3 * SECOND, maximum_delay=3 * SECOND)
DAY_S = 86_400


@pytest.mark.slow
@pytest.mark.parametrize("corrected", ["before the stop", "during the restart"])
async def test_retry_that_was_scheduled_a_day_ahead_runs_after_a_restart(tmp_path, corrected):
    """L1: after the correction, another write makes the saga's own row look current."""
    clock = SteppedClock()
    url = f"sqlite:///{tmp_path}/ledger.db"
    upgrade(url)
    saga = Saga("parallel", input=ScenarioInput, timeout=30 * DAY_S * SECOND)
    for name in "ab":
        saga.retriable(name, Do(name=name), after=(), retry=RETRY_IN_3_S, timeout=60 * SECOND)
    release = asyncio.Event()

    async def answer(request):
        if request.step == "b":
            await release.wait()
            return await succeed(request)
        clock.offset_s = DAY_S
        return LOST

    async def intents(node):
        return (await node.ledger.load("s")).saga.intents

    async with running_engine(open_ledger(url), answer=answer, clock=clock) as node:
        definition = await node.ledger.put_definition(stored(saga))
        await node.engine.start(StartRequest(saga_id="s", definition=definition, input=b""))
        while not (await intents(node))[0].waiting:
            await pause()
        if corrected == "before the stop":
            clock.offset_s = 0
        release.set()
        while (await intents(node))[1].in_flight:
            await pause()

    async with running_engine(open_ledger(url), node="node-2") as node:
        assert (await node.end("s")).saga.state is SagaState.COMMITTED
