"""Runs the trips of `tests.support.generated.retries` under faults."""

import asyncio
import random
from contextlib import suppress
from functools import cache

from amends.testing import CoordinatorFailed, CoordinatorFailedError
from tests.support.generated.oracle import Violation
from tests.support.generated.participants import Database
from tests.support.generated.retries.actors import Journey
from tests.support.generated.retries.oracle import judge_journeys
from tests.support.generated.retries.service import Agency
from tests.support.generated.scenario import Incident, Scenario
from tests.verification.generated.network import Network
from tests.verification.generated.simulation import Report, Simulation, simulate

TRIPS = 4
BOUND_S = 600
CALL_FAULTS = ("reset", "lose_reply", "lose_request", "late", "duplicate", "refuse", "crash")
INCIDENTS = (
    *("crash", "crash_leaving_calls", "crash_before_write", "crash_after_write", "crash_before_commit"),
    *("ledger_outage", "lose_write_reply", "lose_api_replies", "hold"),
)


def draw_retry_scenario(seed):
    chance = random.Random(f"retries {seed}")
    kinds = chance.choices(INCIDENTS, k=chance.randrange(4))
    incidents = (Incident(kind, at_s=round(chance.uniform(0, 3), 2), at_count=chance.randint(1, 60)) for kind in kinds)
    return Scenario(seed, incidents=tuple(incidents), trip_count=TRIPS)


def simulate_retries(scenario, *, trace=False):
    """Return a report whose `evidences` are the journeys."""
    return simulate(scenario, trace=trace, kind=RetrySimulation)


@cache
def _agency():
    return Agency(Database("agency", now=None))


class RetryNetwork(Network):
    def _fault_of(self, site):
        """Hit the first attempts of one call in twelve."""
        number = int(self._fraction(f"{site.key} fault") * 12 * len(CALL_FAULTS))
        return CALL_FAULTS[number] if site.attempt <= 2 and number < len(CALL_FAULTS) else ""


class RetrySimulation(Simulation):
    network_type = RetryNetwork

    @property
    def workers(self):
        return {"agency": [_agency().service]}

    async def run(self, *, trace):
        database = _agency().database
        database.clear()
        database.now = self._now

        journeys = []
        with suppress(CoordinatorFailedError):  # The journal has the error.
            async with self._running() as host:
                seed = self._scenario.seed
                journeys = [Journey(host, _agency(), f"t{number}", seed) for number in range(self._scenario.trip_count)]
                await self._play_all(host, journeys)

        rows = database.rows()
        failures = [entry.what for entry in self._rehearsal.journal if isinstance(entry.what, CoordinatorFailed)]
        violations = [Violation("coordinator-error", failure.saga_id, failure.error) for failure in failures[:1]]
        text = "\n".join((self._rehearsal.timeline(), *map(str, rows))) if trace else ""
        return Report(violations + judge_journeys(journeys, rows), journeys, text)

    @staticmethod
    async def _play(_host, journey):
        with suppress(TimeoutError):  # The oracle reports an unfinished saga.
            await asyncio.wait_for(journey.play(), BOUND_S)
