"""What a rehearsal keeps in memory."""

import asyncio
import gc
import weakref
from dataclasses import dataclass

import pytest

from amends import Saga, Service
from amends.testing import Rehearsal, run

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]

READ_COUNT = 50


@dataclass
class Export:
    name: str


class Chunk:
    pass


def test_results_of_finished_threads_are_released_while_the_step_runs():
    files = Service("memory.Files", barrier=False)
    alive = []

    @files.step
    async def read(request: Export) -> None:
        chunks = [weakref.ref(await asyncio.to_thread(Chunk)) for _ in range(READ_COUNT)]
        gc.collect()
        alive.extend(each for each in chunks if each() is not None)

    saga = Saga("export", input=Export)
    saga.pivot("read", read(saga.input))

    async def main():
        async with Rehearsal({"files": [files]}) as rehearsal:
            await rehearsal.run(saga, Export("report"))

    run(main)
    assert len(alive) < READ_COUNT // 5
