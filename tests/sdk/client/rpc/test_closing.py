"""A client closes although hundreds of its calls end at once."""

import asyncio
import sys

import pytest

from tests.support.processes import spawn_async
from tests.support.scenarios.coordinator import in_process_coordinator

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, sys
from dataclasses import dataclass
from amends import Saga, SagaClient, Service

@dataclass
class Job:
    number: int

@Service("closing.Unserved", barrier=False).step
def pay(job: Job) -> None: ...

saga = Saga("unserved", input=Job)
saga.pivot("pay", pay(saga.input))

async def main():
    async with SagaClient(sys.argv[1]) as client:
        handle = await client.start(saga, Job(1))
        waits = [asyncio.create_task(handle.wait()) for _ in range(400)]
        await asyncio.wait(waits, timeout=2)
        for wait in waits if sys.argv[2] == "cancelled" else ():
            wait.cancel()
    await asyncio.gather(*waits, return_exceptions=True)

asyncio.run(main())
"""


@pytest.mark.parametrize("waits", ["cancelled", "running"])
async def test_close_does_not_deadlock_with_grpcs_poller(tmp_path, waits):
    """The poller stops only with a process's last gRPC object, so the client needs its own process."""
    async with (
        in_process_coordinator(tmp_path) as node,
        spawn_async(sys.executable, "-c", PROGRAM, node.address, waits) as process,
    ):
        assert await asyncio.wait_for(process.wait(), 60) == 0
