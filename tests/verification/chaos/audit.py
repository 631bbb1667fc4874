"""Judges a run with the oracle of the generated sagas, and checks the other loads, the ledger and the nodes.

`caught_after_undo` counts the functions that caught a failure after the coordinator had undone its effect.
"""

import grpc

from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_pb2 import Saga
from tests.support.generated.functions.oracle import judge_functions
from tests.support.generated.oracle import judge
from tests.support.generated.scenario import Incident, Scenario
from tests.support.generated.shrink import describe
from tests.verification.chaos.restores import audit_restores
from tests.verification.chaos.retries import audit_journeys
from tests.verification.chaos.transfers import audit_transfers
from tests.verification.chaos.webhooks import audit_parcels, shown_events

KINDS = ("inconsistent", "unfinished", "duplicated")
DETAILED = 5
"""How many findings show their saga."""
PROCESS_FAULTS = Scenario(0, incidents=(Incident("processes"),))


async def audit(system, load):
    """Return a (kind, description) pair for each violation and each process that failed by itself."""
    rows = [row for database in load.databases.values() for row in database.rows()]
    evidences = {each.saga_id: each for first in load.evidences for each in first.family()}
    findings = []
    for violation in judge(PROCESS_FAULTS, load.evidences, rows):
        kind = violation.rule if violation.rule in KINDS else "inconsistent"
        evidence = evidences.get(violation.saga_id)
        details = "" if evidence is None or len(findings) >= DETAILED else f"\n{describe(evidence.saga)}\n{evidence}"
        findings.append((kind, f"{violation}{details}"))
    findings += await audit_transfers(system, load.transfers)
    states = dict(await system.query("SELECT id, state FROM saga WHERE id <> ALL(%s)", list(load.transfers.runs)))
    findings += _audit_functions(load, states)
    findings += audit_restores(load.restores, states)
    findings += audit_journeys(load.journeys, states)
    async with grpc.aio.insecure_channel(system.target.split(",")[0]) as channel:
        findings += audit_parcels(load.parcels.runs, await shown_events(OperatorServiceStub(channel)), states)
    told = {each.saga_id: each.summary.state for each in evidences.values() if each.summary is not None}
    running = {each.saga_id for each in evidences.values() if not each.finished}
    # The oracle has reported each client that gave up. What such a client read last may be out of date.
    gave_up = {each.saga_id for each in load.evidences if "CoordinatorUnavailableError" in dict(each.errors)}
    findings += [
        ("inconsistent", f"{saga_id} is {states.get(saga_id)} in the ledger, but GetSaga said {told.get(saga_id)}")
        for saga_id in sorted({*states, *told} - running)
        if states.get(saga_id) != told.get(saga_id) and saga_id.partition("~")[0] not in gave_up
    ]
    for name, node in system.nodes.items():
        if not node.running or "Traceback" in node.log_text():
            findings.append(("inconsistent", f"{name} has exited or logged a traceback"))

    for database in (*load.databases.values(), load.application.database, load.journeys.agency.database):
        database.engine.dispose()  # The load has closed them once, and this audit has connected again.
    return findings


def _audit_functions(load, states):
    """Yield the findings of the saga functions, and remove their families from the ledger's `states`."""
    families = {family.case.name: family for family in load.functions}
    violations = judge_functions(load.functions, load.application.database.rows(), has_faults=True)
    for number, violation in enumerate(violations):
        family = families[violation.saga_id.partition("~")[0]]
        details = f"\n{describe(family.case)}" if number < DETAILED else ""
        yield violation.rule if violation.rule in KINDS else "inconsistent", f"{violation}{details}"

    for name, family in families.items():
        stored = {saga_id: states.pop(saga_id) for saga_id in list(states) if saga_id.partition("~")[0] == name}
        sagas = [record.saga for record in family.records.values()]
        told = {saga.saga_id: Saga.State.Name(saga.state).removeprefix("STATE_") for saga in sagas}
        if family.is_finished and not family.error and stored != told:
            yield "inconsistent", f"the ledger has {stored}, but GetSaga said {told}"
