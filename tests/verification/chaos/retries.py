"""Trips that operators retry through any node, and their audit. See `tests.support.generated.retries`."""

import asyncio
import itertools

from amends import Committed, Compensated
from tests.support.generated.retries.actors import Journey
from tests.support.generated.retries.oracle import judge_journeys

IN_FLIGHT = 4


class Journeys:
    """Starts a trip whenever one ends."""

    def __init__(self, hosts, agency, seed):
        self.agency = agency
        self.runs = []
        self.tasks = set()
        self._hosts = itertools.cycle(hosts)
        self._seed = seed
        self._is_finishing = False

    def start(self):
        for _ in range(IN_FLIGHT):
            task = asyncio.create_task(self._run_in_a_row())
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)

    def finish(self):
        self._is_finishing = True

    async def _run_in_a_row(self):
        while not self._is_finishing:
            journey = Journey(next(self._hosts), self.agency, f"trip-{len(self.runs)}", self._seed)
            self.runs.append(journey)
            await journey.play()
            if isinstance(journey.end, Exception):
                return


def audit_journeys(journeys, states):
    """Yield a (kind, description) pair for each violation, and remove the trips from the ledger's `states`."""
    for violation in judge_journeys(journeys.runs, journeys.agency.database.rows()):
        yield violation.rule if violation.rule in ("unfinished", "duplicated") else "inconsistent", str(violation)

    for journey in journeys.runs:
        state = states.pop(journey.saga_id, None)
        if isinstance(journey.end, Committed | Compensated) and state != type(journey.end).__name__.upper():
            yield "inconsistent", f"{journey.saga_id} is {state} in the ledger, and its client saw {journey.end}"
