"""A client and workers that build a backlog at the nodes "old" and "new", and check how it drains."""

import asyncio
import os
import signal
from collections import defaultdict
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import timedelta

from amends import Committed, ParticipantServer, Saga, SagaClient, Service, current_step
from amends.v1.saga_pb2 import OUTCOME_SUCCEEDED, OUTCOME_UNKNOWN
from tests.support.waiting import pause

BOUND = timedelta(seconds=60)
SAGAS_PER_LIMIT = 16
LIMITS = {
    # While the handlers are blocked, the concurrency keeps part of the line's four sagas in memory queued. The other
    # node may claim all the rest.
    "rate": ({"rate": 10, "concurrency": 3}, {}),
    "concurrency": ({"concurrency": 2}, {}),
    "capacity": ({}, {"capacity": 2}),
}
"""The options of each participant's service and server."""
ENDINGS = {"stop": signal.SIGTERM, "kill": signal.SIGKILL}


@dataclass
class Job:
    pass


class Workers:
    """One participant per limit. The handlers list each call's key, and are blocked until `proceed` is set."""

    def __init__(self):
        self.keys = defaultdict(list)
        self.proceed = asyncio.Event()
        self.sagas = {}

    def server(self, limit, address):
        service_options, server_options = LIMITS[limit]
        service = Service(f"test.{limit.title()}", barrier=False, timeout=BOUND, **service_options)

        @service.step
        async def work(_: Job) -> None:
            self.keys[current_step().saga_id].append(current_step().key)
            await self.proceed.wait()
            await pause(0.05)

        saga = self.sagas[limit] = Saga(limit, input=Job)
        saga.pivot("work", work(saga.input))
        server = ParticipantServer(limit, coordinator=address, **server_options)
        server.add(service)
        return server


async def has_queued(node, handles, workers):
    """Whether a node owns a saga whose call no handler has received."""
    for handle in handles:
        saga = await handle.get()
        is_waiting = saga.node.startswith(node) and saga.intents and saga.saga_id not in workers.keys
        if is_waiting and saga.intents[0].attempt_count == 0:
            return True
    return False


async def drain(addresses, starters, ending, starter_pid):
    """Queue sagas at each of `starters`. With an `ending`, the first of those nodes ends before the backlog drains."""
    workers = Workers()
    survivor = "old" if starters == ["new"] else "new"

    async with AsyncExitStack() as stack:
        clients = {name: await stack.enter_async_context(SagaClient(address)) for name, address in addresses.items()}
        handles = []
        for limit in LIMITS:
            await (await stack.enter_async_context(workers.server(limit, addresses[survivor]))).announced()
            saga = workers.sagas[limit]
            ids = [f"{limit}-{number}" for number in range(SAGAS_PER_LIMIT)]
            for number, saga_id in enumerate(ids):
                await clients[starters[number % len(starters)]].start(saga, Job(), saga_id=saga_id)
            handles += (backlog := [clients[survivor].handle(saga, saga_id) for saga_id in ids])
            async with asyncio.timeout(BOUND.total_seconds() / 2):
                while not all([await has_queued(name, backlog, workers) for name in starters]):
                    await pause(0.1)

        if ending:
            os.kill(starter_pid, ENDINGS[ending])
        workers.proceed.set()

        assert all([isinstance(await handle.wait(BOUND), Committed) for handle in handles])
        ended = [await handle.get() for handle in handles]

    finishers = set()
    for saga in ended:
        attempts = saga.intents[0].attempts
        keys = workers.keys[saga.saga_id]
        unknown_count = sum(attempt.outcome == OUTCOME_UNKNOWN for attempt in attempts)
        assert not saga.dead_letters
        assert unknown_count <= (ending == "kill"), saga
        assert set(keys) == {saga.intents[0].idempotency_key}
        assert len(keys) <= 1 + unknown_count, saga
        finishers |= {attempt.node[:3] for attempt in attempts if attempt.outcome == OUTCOME_SUCCEEDED}

    assert finishers >= ({survivor} if ending else {"old", "new"})
