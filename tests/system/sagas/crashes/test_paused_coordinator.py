"""The coordinator is stopped with SIGSTOP while actions are in flight."""

import asyncio
import os
import signal
import time
from datetime import timedelta

import pytest

from amends import Committed, Retry, SagaClient
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.scenarios.sagas import saga_processes, steps
from tests.support.waiting import eventually

pytestmark = [pytest.mark.scenario, pytest.mark.crash, pytest.mark.slow]

SECOND = timedelta(seconds=1)


async def test_sagas_commit_after_a_pause(tmp_path):
    """S12: the pause outlasts the attempt timeout, the retry budget and the node's lease."""
    retry = Retry(maximum_delay=SECOND, total_timeout=4 * SECOND)
    saga = steps("a", "b", attempt_timeout=5 * SECOND, retry=retry)
    async with (
        saga_processes(tmp_path, AMENDS_LEASE_TTL_S="4", AMENDS_HEARTBEAT_INTERVAL_S="0.5") as system,
        SagaClient(system.coordinator.address) as client,
    ):
        system.script(a=["hold", "ok"])
        handles = await asyncio.gather(*(client.start(saga, ScenarioInput()) for _ in range(20)))
        await eventually(lambda: len(system.journal.effects()) == 20, what="all actions are in flight")
        os.kill(system.coordinator.pid, signal.SIGSTOP)
        try:
            end_s = time.monotonic() + 6
            await eventually(lambda: time.monotonic() > end_s, what="the deadlines have passed")
        finally:
            os.kill(system.coordinator.pid, signal.SIGCONT)
        assert [type(await handle.wait(60 * SECOND)) for handle in handles] == [Committed] * 20
        assert len(system.journal.effects()) == 40
