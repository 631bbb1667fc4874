"""Sagas with a long step, and the audit of the files that it writes.

A few restores run at all times, so that every kind of fault meets one. Their customers cancel a third of them.
"""

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from amends import Committed, Compensated
from amends.errors import PastPointOfNoReturnError
from tests.support.restores.application import SAGAS
from tests.support.restores.audit import audit_restore
from tests.support.restores.instance import CHUNK_S, Instance, Order
from tests.verification.chaos.transfers import until_answered

IN_FLIGHT = 4
CHUNK_COUNTS = range(8, 24)


@dataclass
class Restore:
    """One saga, and what its client has seen. `end` is the outcome, or the error that stopped the client."""

    instance: Instance
    is_aborted: bool = False
    end: object = None


class Restores:
    """Starts a restore whenever one ends."""

    def __init__(self, client, folder, seed):
        self.runs = {}
        self.tasks = set()
        self._client = client
        self._folder = folder
        self._random = random.Random(seed)
        self._is_finishing = False

    def start(self):
        for _ in range(IN_FLIGHT):
            task = asyncio.create_task(self._run_in_a_row())
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)

    def finish(self):
        """Start no more, and let the running ones end soon."""
        self._is_finishing = True
        for run in self.runs.values():
            run.instance.hurry()

    async def _run_in_a_row(self):
        while not self._is_finishing:
            saga_id = f"restore-{len(self.runs)}"
            run = Restore(Instance(Order(str(self._folder / saga_id), self._random.choice(CHUNK_COUNTS))))
            self.runs[saga_id] = run
            try:
                run.end = await self._play(saga_id, run)
            except Exception as error:  # noqa: BLE001 - the audit reports it
                run.end = error
                return

    async def _play(self, saga_id, run):
        order = run.instance.order
        saga = self._random.choice(list(SAGAS.values()))
        aborts = self._random.random() < 1 / 3
        abort_delay_s = self._random.uniform(0, order.chunk_count * CHUNK_S)
        handle = await until_answered(partial(self._client.start, saga, order, saga_id=saga_id))

        if aborts:
            await asyncio.sleep(abort_delay_s)
            with suppress(PastPointOfNoReturnError):
                await until_answered(handle.abort)
                run.is_aborted = True
        return await until_answered(handle.wait)


def audit_restores(restores, states):
    """Yield a (kind, description) pair for each violation, and remove the restores from the ledger's `states`."""
    for saga_id, run in restores.runs.items():
        state = states.pop(saga_id, None)
        if run.end is None:
            yield "unfinished", f"{saga_id} has not ended"
            continue

        expected = Compensated if run.is_aborted else Committed
        if not isinstance(run.end, expected) or state != expected.__name__.upper():
            yield "inconsistent", f"S10, S12: {saga_id} is {state} in the ledger, and its client saw {run}"
        for problem in audit_restore(run.instance, run.end):
            yield "inconsistent", f"{saga_id}: {problem}"


def count_restores(restores):
    """Count the commits, the restores that a cancel stopped midway, and those that resumed from a checkpoint."""
    counts = {"committed": 0, "stopped": 0, "resumed": 0}
    for run in restores.runs.values():
        chunks = run.instance.events("chunk")
        first_chunks = {event.attempt: event.chunk for event in reversed(chunks)}

        counts["committed"] += isinstance(run.end, Committed)
        counts["stopped"] += run.is_aborted and 0 < len(chunks) < run.instance.order.chunk_count
        counts["resumed"] += any(chunk > 0 for chunk in first_chunks.values())
    return counts
