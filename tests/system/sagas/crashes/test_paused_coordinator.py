"""The coordinator is stopped with SIGSTOP while actions are in flight."""

import asyncio
import os
import signal
import time
from contextlib import contextmanager
from datetime import timedelta

import pytest

from amends import Committed, Retry, SagaClient
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.scenarios.sagas import saga_processes, steps
from tests.support.waiting import eventually, pause

pytestmark = [pytest.mark.scenario, pytest.mark.crash, pytest.mark.slow]

SAGAS = 20


async def test_sagas_commit_after_a_pause(tmp_path):
    """S12: the pause outlasts the attempt timeout, the retry budget and the node's lease."""
    async with (
        saga_processes(tmp_path, AMENDS_LEASE_TTL_S="4", AMENDS_HEARTBEAT_INTERVAL_S="0.5") as system,
        SagaClient(system.coordinator.address) as client,
    ):
        system.script(a=["hold", "ok"])
        # On a slow machine, the budget runs out before the pause begins. Then a longer one is tried.
        for budget_s in (4, 16):
            begin_s = time.monotonic()
            handles = await start_held_sagas(system, client, budget_s)
            with paused(system.coordinator.pid):
                paused_s = time.monotonic()
                if paused_s - begin_s < budget_s / 2:
                    await pause(budget_s + 2)
                    break
        else:
            pytest.fail("the actions took too long to start")

        ends = [await handle.wait(timedelta(seconds=60)) for handle in handles]
        assert [type(end) for end in ends] == [Committed] * SAGAS
        assert len(effects_of(system, handles, "a")) == SAGAS
        assert len(effects_of(system, handles, "b")) == SAGAS


async def start_held_sagas(system, client, budget_s):
    """Start the sagas, and wait until the first action of each has taken effect, or the budget is spent."""
    retry = Retry(maximum_delay=timedelta(seconds=1), total_timeout=timedelta(seconds=budget_s))
    saga = steps("a", "b", attempt_timeout=timedelta(seconds=budget_s + 1), retry=retry)
    end_s = time.monotonic() + budget_s
    handles = await asyncio.gather(*(client.start(saga, ScenarioInput()) for _ in range(SAGAS)))
    await eventually(
        lambda: len(effects_of(system, handles, "a")) == SAGAS or time.monotonic() > end_s,
        what="all actions are in flight",
    )
    return handles


def effects_of(system, handles, step):
    saga_ids = {handle.saga_id for handle in handles}
    return [effect for effect in system.journal.effects() if effect.saga_id in saga_ids and effect.name == step]


@contextmanager
def paused(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)
