"""Compares the ledger and the clients' results with the participants' databases."""

from collections import Counter

from tests.e2e.chaos.load import STEPS
from tests.e2e.chaos.system import PARTICIPANTS
from tests.support.ledger.databases import query

KINDS = ("inconsistent", "unfinished", "duplicated")


async def audit(system, load):
    """Return a (kind, description) pair for each faulty saga and each process that failed by itself."""
    states = dict(await system.query("SELECT id, state FROM saga"))
    effects = Counter(row for name in PARTICIPANTS for row in query(system.data / f"{name}.db", "SELECT * FROM effect"))
    findings = []
    for saga_id in sorted({*load.expected, *states, *(row[0] for row in effects)}):
        expected, state, result = load.expected.get(saga_id), states.get(saga_id), load.results.get(saga_id)
        counts = [(effects[saga_id, step, 1], effects[saga_id, step, -1]) for step in STEPS]
        if kind := judge(expected, state, result, counts):
            findings.append((kind, f"{saga_id}: {expected=} {state=} {result=}, (done, undone) per step: {counts}"))
    for name, node in system.nodes.items():
        if not node.running or "Traceback" in node.log_text():
            findings.append(("inconsistent", f"{name} has exited or logged a traceback"))
    return findings


def judge(expected, state, result, counts):
    """Classify one saga. A client error and the rollback of a healthy saga also count as inconsistent."""
    if max(map(max, counts)) > 1:
        return "duplicated"
    if result is None or state not in ("COMMITTED", "COMPENSATED", None):
        return "unfinished"
    allowed = {(1, 0)} if state == "COMMITTED" else {(0, 0), (1, 1)}
    return None if expected == state == result and set(counts) <= allowed else "inconsistent"
