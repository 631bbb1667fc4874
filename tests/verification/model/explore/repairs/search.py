"""Visits every state of a saga that an operator retries, and then checks that the saga can end from each."""

from collections import defaultdict, deque

from amends_coordinator.core.model.growing_saga import LAUNCH
from tests.verification.model.explore.explorer import Findings
from tests.verification.model.explore.functions.search import reaching
from tests.verification.model.explore.repairs.moves import ABORT, Moves
from tests.verification.model.explore.repairs.rules import state_violations


def explore_repairs(scenario, *, max_states=2_000_000):
    """Search breadth first, and stop at the first transition that breaks a promise."""
    moves = Moves(scenario)
    first = moves.first_state()
    first_key = first.key()
    traces = {first_key: ()}
    queue = deque([(first_key, first)])
    sources = defaultdict(set)
    at_rest = set()

    def findings(violations, trace):
        broken = ["\n  ".join((violation, *trace)) for violation in violations]
        return Findings(len(traces), len(traces), moves.decisions, broken)

    while queue:
        key, state = queue.popleft()
        if _is_at_rest(scenario, state.saga):
            at_rest.add(key)
        if len(traces) > max_states:
            return findings([f"more than {max_states} states: the state space may be infinite"], traces[key])

        for label, after in moves.of(state):
            trace = (*traces[key], label)
            target = after.key()
            if target not in traces:
                traces[target] = trace
                queue.append((target, after))
                moves.broken += state_violations(moves.plan, after)
            if moves.broken:
                return findings(moves.broken, trace)
            if label != ABORT and (after.faults_left, after.retries_left) == (state.faults_left, state.retries_left):
                sources[target].add(key)
        if moves.broken:
            return findings(moves.broken, traces[key])

    can_end = reaching(at_rest, sources)
    stuck = [trace for key, trace in traces.items() if key not in can_end]
    violations = ["L1: the saga cannot end without a fault, an abort or another retry"] if stuck else []
    return findings(violations, min(stuck, key=len, default=()))


def _is_at_rest(scenario, saga):
    """Unless barriers settle everything, a call may need a resolution that this search's operator does not give."""
    may_need_resolution = scenario.guarantee != "BARRIER" or scenario.terminate or scenario.by_hand
    is_parked = any(call.state == "PARKED" and call.step != LAUNCH for call in saga.intents)
    return saga.finished or (may_need_resolution and is_parked)
