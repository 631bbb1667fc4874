"""Runs generated saga functions in a `Rehearsal`, and judges them.

Three rules add to those of `tests.support.generated.functions.oracle`:

* `hold-ignored`: a step took effect under a hold that covers it.
* `wait-late`: a slow step ended before the short sleep beside it, although nothing disturbed the function.
* `kills-differ`: a run with kills at every point has other effects or outcomes than a run without.

The functions are async or blocking. They have loops, branches, `gather`, `try`, pivots, sleeps, signals with and
without event ids, questions, and waits that race steps or other waits. They call each other and declared sagas, and
declared sagas call them. They meet operator commands, aborts during pivots, holds, restores, retention, locks, reruns,
bugs and code edits. One in five has a fault, such as a dropped call, and must not commit until its code is fixed.

Some functions listen for a cancellation, which the client sends during a step before, at or after the point of no
return. The oracle fails if a function passes that point after the cancellation was acknowledged, or if a late
cancellation fails a run although no call was delayed. Other functions start a short sleep beside a slow step. In a seed
without faults, the sleep must end first.

Functions use `try_call` on both sides of the point of no return, for methods and for children. A tried step may be
rejected, meet an outage or lose its replies, and the function may then fall back to another. If it does not catch a
failure past that point, the operator retries the step or supplies its response. Functions also repeat a step's name and
`compensate` it, even while the step runs or after they have cancelled it.

Savepoints nest, fail, are cancelled and are compensated later. The oracle requires that such a block is undone, newest
step first, before the next effect of its branch.

Some functions end with `roll_back`, also as a child, under a lock or inside a savepoint. They write a row for each step
that they vouch for, and some forget one until their code is fixed. Every other effect must be undone, unless its step
has `compensation=False`, and neither the saga nor an ancestor may be rerun.

A function writes a row when it catches a failure, and when `compensate` returns. The oracle requires that the step has
no effect from that row on, and that no effect is undone twice. Only a step with `compensation=False` may keep its
effect. The oracle also checks the class of each exception from `try_call`, the values of `now()`, `uuid()` and
`patched()`, and the last status. Every rollback must run a declared `on_compensated` step.

Every 30th seed kills the worker, the coordinator or both before and after each call and each ledger write.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import cache
from typing import NamedTuple

from amends.testing import CoordinatorFailed, CoordinatorFailedError, Orphans, StuckError
from amends.v1.operator_service_pb2 import Hold, PlaceHoldRequest, ReleaseHoldRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.support.generated.actors import AUDIT, Host
from tests.support.generated.functions.actors import LAUNCH, Family, count_functions
from tests.support.generated.functions.oracle import judge_functions, outcome_of
from tests.support.generated.functions.service import OVERTAKEN, Application
from tests.support.generated.functions.syntax import has_flaw, loses_reply
from tests.support.generated.oracle import Violation
from tests.support.generated.participants import Database
from tests.verification.generated.deployments import Deployment
from tests.verification.generated.network import Network
from tests.verification.generated.simulation import run_quietly

BOUND_S = 6_000
SLOW_S = 7
"""A run suspends for a step that takes this long."""
QUIET_S = 15
DOWN_S = 5
LOOKUP_REFUSALS = 10
"""The coordinator gives a lookup up after this many wiring faults, which takes minutes. Other faults take an hour."""
EVERY_POINT = 0


class FunctionReport(NamedTuple):
    """`results` has the rows without their times, and the outcome of each saga."""

    violations: list[Violation]
    counts: Counter
    results: set
    trace: str


def simulate_functions(scenario, *, trace=False):
    try:
        report = run_quietly(lambda: FunctionSimulation(scenario).run(trace=trace), scenario.seed)
    except StuckError as error:
        return FunctionReport([Violation("stuck", "", str(error))], Counter(), set(), "")

    if any(incident.at_count == EVERY_POINT for incident in scenario.incidents):
        unharmed = simulate_functions(replace(scenario, incidents=()))
        report.violations.extend(unharmed.violations)
        if differences := sorted(map(str, report.results ^ unharmed.results)):
            report.violations.append(Violation("kills-differ", "", f"only one of the runs has {differences}"))
    return report


class FunctionNetwork(Network):
    """Adds the flaws of calls, and three incidents.

    "kill_worker" and "kill_node" hit the *point* with their number, or `EVERY_POINT`. There is a point before and after
    each ledger write and each call. Work that a kill repeats adds no new point, so the saga still ends.

    "repeat_launch" delivers a launch a second time, seconds later.
    """

    def __init__(self, scenario):
        super().__init__(scenario, databases={})
        self.points = set()
        self.kill_count = 0
        self._progress = set()
        self._outage_ends_s = {}

    async def call(self, site, send):
        place = (site.saga_id, site.step, site.direction)
        if has_flaw(site.step, "slow"):
            await asyncio.sleep(SLOW_S)

        async def send_between_points():
            await self._reach("before call", place, is_launch=site.step == LAUNCH)
            answer = await send()
            await self._reach("after call", place, is_launch=site.step == LAUNCH)
            return answer

        return await super().call(site, send_between_points)

    async def write(self, site, commit):
        changes = [(site.saga_id, change.step, change.direction, change.state) for change in site.changes]
        progress = frozenset(change for change in changes if change[1] != LAUNCH)
        place = (site.saga_id, site.state, progress or tuple(changes))

        await self._reach("before write", place, is_launch=not progress)
        result = await super().write(site, commit)
        self._progress |= progress
        await self._reach("after write", place, is_launch=not progress)
        return result

    async def _reach(self, moment, place, *, is_launch):
        """All launches look alike, so the progress of the steps tells them apart."""
        point = (moment, place, is_launch and len(self._progress))
        if point in self.points:
            return
        self.points.add(point)

        numbers = (EVERY_POINT, len(self.points))
        kinds = {incident.kind for incident in self._scenario.incidents if incident.at_count in numbers}
        self.kill_count += len(kinds & {"kill_worker", "kill_node"})
        if "kill_worker" in kinds:
            await asyncio.shield(self.rehearsal.later(self.rehearsal.restart("worker")))
        if "kill_node" in kinds:
            # A live run survives the short outage, and gives up during the long one.
            downtime_s = 1 if self._fraction(f"downtime {len(self.points)}") < 0.7 else 15
            orphans = Orphans.RUN_ON if len(self.points) % 3 else Orphans.CANCELLED
            self.rehearsal.kill(restart_after=timedelta(seconds=downtime_s), orphans=orphans)

    def _fault_of(self, site):
        if site.step == LAUNCH and "repeat_launch" in self._count("launch"):
            return "duplicate"
        if has_flaw(site.step, "hidden") and site.direction == "lookup" and site.attempt <= LOOKUP_REFUSALS:
            return "unimplemented"
        if has_flaw(site.step, "down"):
            now_s = asyncio.get_running_loop().time()
            end_s = self._outage_ends_s.setdefault((site.saga_id, site.step), now_s + DOWN_S)
            return "refuse" if now_s < end_s else ""
        return "reset" if loses_reply(site.saga_id, site.step, site.direction, site.attempt) else ""


@cache
def _application():
    return Application(Database("left", now=None))


class FunctionSimulation:
    def __init__(self, scenario):
        self._scenario = scenario
        self._now = asyncio.get_running_loop().time
        application = _application()
        self._database = application.database
        self._database.clear()
        self._database.now = self._now

        limits = {"max_running_sagas": scenario.capacity, "retention_s": scenario.retention_s}
        settings = {name: value for name, value in limits.items() if value}
        services = {"left": application.steps, "worker": [application.worker]}
        self._network = FunctionNetwork(scenario)
        self._rehearsal = self._network.rehearsal = Deployment(
            services, fault=self._network, settings=settings, allow_failed_runs=True
        )
        self._database.epoch_s = self._rehearsal.epoch_s

        stub = OperatorServiceStub(self._rehearsal.channel)
        client = self._rehearsal.client
        self._host = Host(
            client=client, connect=None, operator=lambda: stub, databases={}, now=self._now, quiet_s=QUIET_S
        )
        self._host.purges = scenario.retention_s is not None
        self._families = [Family(self._host, application, case) for case in scenario.sagas]
        self._violations = []

    async def run(self, *, trace):
        with suppress(CoordinatorFailedError), self._rehearsal.held_starts():  # The journal has the failure.
            async with self._rehearsal:
                await self._play()

        rows = self._database.rows()
        failures = [entry.what for entry in self._rehearsal.journal if isinstance(entry.what, CoordinatorFailed)]
        self._violations += [Violation("coordinator-error", failure.saga_id, failure.error) for failure in failures[:1]]
        has_faults = any(incident.kind not in ("hold", "down") for incident in self._scenario.incidents)
        self._violations += judge_functions(self._families, rows, has_faults=has_faults)
        self._violations += self._late_waits()

        results = {(row.saga_id, row.step, row.kind, row.detail) for row in rows if row.kind != "stamp"}
        results |= {(record.saga.saga_id, outcome_of(record.saga)) for record in self._records()}
        text = "\n".join((self._rehearsal.timeline(), *map(str, rows))) if trace else ""
        return FunctionReport(self._violations, self._counts(rows), results, text)

    def _records(self):
        return [record for family in self._families for record in family.records.values()]

    def _late_waits(self):
        """No wait ends while a function's next run is delayed, so a step may then overtake one."""
        if self._scenario.incidents or self._scenario.capacity:
            return
        for record in self._records():
            is_disturbed = any(record.run_errors) or "terminate" in record.events
            for intent in record.saga.intents:
                if intent.step.endswith(OVERTAKEN) and not is_disturbed:
                    step = intent.step.removesuffix(OVERTAKEN)
                    yield Violation("wait-late", record.saga.saga_id, f"{step} ended before its reminder")

    def _counts(self, rows):
        counts = count_functions(self._families, rows)
        counts.update(purged=0, hold=0, restore=0)
        counts.update(incident.kind for incident in self._scenario.incidents if incident.kind in ("hold", "restore"))
        counts.update(points=len(self._network.points), kills=self._network.kill_count)
        return counts

    async def _play(self):
        with suppress(TimeoutError):  # The oracle reports what is unfinished.
            async with asyncio.timeout(BOUND_S), asyncio.TaskGroup() as group:
                for incident in self._scenario.incidents:
                    if incident.kind == "hold":
                        group.create_task(self._hold(incident))
                    elif incident.kind == "restore":
                        self._host.restore = group.create_task(self._restore(incident))
                for family in self._families:
                    group.create_task(family.play())
        await asyncio.sleep(QUIET_S)

    async def _hold(self, incident):
        """`Incident.participant` may also name a definition."""
        target = incident.participant
        scopes = {"": Hold.SCOPE_EVERYTHING, "left": Hold.SCOPE_PARTICIPANT, "worker": Hold.SCOPE_PARTICIPANT}
        await asyncio.sleep(incident.at_s)
        scope = scopes.get(target, Hold.SCOPE_DEFINITION)
        await self._host.command("PlaceHold", PlaceHoldRequest(scope=scope, target=target, **AUDIT))
        await self._release_after(incident.duration_s, scope, target)

    async def _restore(self, incident):
        await asyncio.sleep(incident.at_s)
        backup = await self._rehearsal.back_up(len(self._families)) if incident.lost_s else None
        await asyncio.sleep(incident.lost_s)
        await self._rehearsal.restore(backup, incident.duration_s)
        if backup:
            for family in self._families:
                family.forget()
        await self._release_after(incident.amount_s, Hold.SCOPE_EVERYTHING, "")

    async def _release_after(self, duration_s, scope, target):
        quiet_from_s = self._now() + QUIET_S
        await asyncio.sleep(duration_s)

        sagas = [record.saga for record in self._records()]
        held = tuple(f"{saga.saga_id}~" for saga in sagas if target in ("", "left", saga.definition_name))
        for row in self._database.rows():
            if row.kind == "do" and row.time_s > quiet_from_s and f"{row.saga_id}~".startswith(held):
                self._violations.append(Violation("hold-ignored", row.saga_id, f"{row.step} ran under a hold"))

        await self._host.command("ReleaseHold", ReleaseHoldRequest(scope=scope, target=target, **AUDIT))
        self._rehearsal.wake()
