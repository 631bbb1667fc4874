"""Runs declared and client-driven sagas through SDK clients at a steady rate."""

import asyncio
import random
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from amends import SagaClient
from amends.errors import SagaCompensated, StepRejected
from tests.support.timelines.sagas import GUARDED, timeline
from tests.support.waiting import eventually
from timeline.v1.timeline_pb2 import DoRequest, TimelineInput

STEPS = {"a": "left", "b": "right", "c": "left"}
"""The participant of each step. Step c is the pivot."""

CLIENTS = 6
MAX_IN_FLIGHT = 64
"""On a slow machine this lowers the rate, so that overload does not look like a fault."""
FINISH_BOUND_S = 90
UNDO, FIND = GUARDED.undo(name=""), GUARDED.find(name="")


def _declared():
    saga = timeline("chaos")
    action = GUARDED.do(name=saga.input.note)
    for name in "ab":
        saga.step(name, action, participant=STEPS[name]).compensated_by(UNDO, by_key=True)
    saga.pivot("c", action, participant=STEPS["c"]).looked_up_by(FIND)
    return saga


DECLARED = _declared()


class Load:
    """Maps each saga id to the state that it must reach (`expected`) and to what its client got (`results`)."""

    def __init__(self):
        self.expected, self.results = {}, {}
        self.tasks = set()

    async def progress(self, count):
        """Wait until `count` more sagas have finished."""
        goal = len(self.results) + count
        while len(self.results) < goal:
            before = len(self.results)
            await eventually(lambda n=before: len(self.results) > n, what="a saga finishes", bound_s=FINISH_BOUND_S)

    async def generate(self, clients, rate, chance):
        while True:
            if len(self.tasks) < MAX_IN_FLIGHT:
                run = chance.choice((_run, _start_and_wait, _drive, _drive))
                saga_id = f"{'driven' if run is _drive else 'declared'}-{len(self.expected)}"
                rejected = chance.choice(list(STEPS)) if chance.random() < 0.25 else ""
                self.expected[saga_id] = "COMPENSATED" if rejected else "COMMITTED"
                task = asyncio.create_task(self._record(run, chance.choice(clients), saga_id, rejected))
                self.tasks.add(task)
                task.add_done_callback(self.tasks.discard)
            await asyncio.sleep(1 / rate)

    async def _record(self, run, client, saga_id, rejected):
        try:
            self.results[saga_id] = type(await run(client, saga_id, rejected)).__name__.upper()
        except Exception as error:  # noqa: BLE001 - the audit reports it
            self.results[saga_id] = repr(error)


async def _run(client, saga_id, rejected):
    return await client.run(DECLARED, TimelineInput(note=rejected), saga_id=saga_id)


async def _start_and_wait(client, saga_id, rejected):
    """The wait fails if the ledger loses the acknowledged start."""
    return await (await client.start(DECLARED, TimelineInput(note=rejected), saga_id=saga_id)).wait()


async def _drive(client, saga_id, rejected):
    request, saga = DoRequest(name=rejected), client.open(saga_id)
    with suppress(StepRejected, SagaCompensated):
        async with saga:
            for name in "ab":
                await saga.call(name, GUARDED.do, request, undo=UNDO, by_key=True, participant=STEPS[name])
            await saga.commit(pivot=saga.defer("c", GUARDED.do, request, participant=STEPS["c"]))
    return saga.outcome


@asynccontextmanager
async def running_load(target, *, rate, seed=0):
    """Start `rate` sagas per second during the block, then wait for them. The clients have default settings."""
    async with AsyncExitStack() as cleanup:
        clients = [await cleanup.enter_async_context(SagaClient(target)) for _ in range(CLIENTS)]
        load = Load()
        generating = asyncio.create_task(load.generate(clients, rate, random.Random(seed)))
        try:
            yield load
            generating.cancel()
            await asyncio.wait([generating, *load.tasks], timeout=FINISH_BOUND_S)
        finally:
            for task in (tasks := [generating, *load.tasks]):
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
