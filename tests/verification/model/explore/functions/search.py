"""Visits every state of a saga function, and then checks that the saga can end from each."""

from collections import defaultdict, deque

from amends_coordinator.core.model.commands import RelayRequest
from amends_coordinator.core.model.growing_saga import AddStep, EndRun, Listen, Suspension
from tests.verification.model.explore.explorer import Findings
from tests.verification.model.explore.functions import rules, wait_rules
from tests.verification.model.explore.functions.moves import first_state, moves
from tests.verification.model.explore.functions.state import ABORT, label_of


def explore_function(scenario):
    """Stop at the first transition that breaks a promise.

    Paths with fewer faults come first. Each state is therefore visited once, with the most faults left.
    """
    first = first_state(scenario)
    queues = [deque() for _ in range(scenario.faults + 1)]
    queues[-1].append((first.key(), first, ()))
    traces = {}
    sources = defaultdict(set)
    ended = set()
    decisions = 0

    for key, state, trace in _drain(reversed(queues)):
        if key in traces:
            continue
        traces[key] = trace
        if state.saga.finished:
            ended.add(key)
        if found := [_report(text, trace) for text in wait_rules.wrong_answers(state)]:
            return Findings(len(traces), len(traces), decisions, found)

        for event, after, queue_violations in moves(scenario, state):
            decisions += 1
            if found := (*queue_violations, *rules.violations(state, event, after)):
                return Findings(len(traces), len(traces), decisions, [_report(text, (*trace, event)) for text in found])
            if after.saga is state.saga and after.at is state.at and after.facts == state.facts:
                continue
            target = after.key()
            if target not in traces:
                queues[after.faults_left].append((target, after, (*trace, event)))
            if _may_be_needed(state, event, after):
                sources[target].add(key)

    can_end = reaching(ended, sources)
    stuck = [trace for key, trace in traces.items() if key not in can_end]
    broken = [_report("L1: the saga cannot end without a fault or an abort", trace) for trace in stuck[:1]]
    return Findings(len(traces), len(traces), decisions, broken)


def _drain(queues):
    for queue in queues:
        while queue:
            yield queue.popleft()


def _may_be_needed(before, event, after):
    return after.faults_left == before.faults_left and label_of(event) != ABORT


def reaching(targets, sources):
    reached = set(targets)
    queue = list(targets)
    while queue:
        earlier = sources[queue.pop()] - reached
        reached |= earlier
        queue += earlier
    return reached


def _report(violation, trace):
    return "\n  ".join((violation, *(f"[{event.at.now / 1e6:g}s] {_describe(event)}" for event in trace)))


def _describe(event):
    match getattr(event, "request", None):
        case AddStep(driver=run, step=step, is_cancelled=is_cancelled, must_stop=must_stop):
            verb = "stops" if must_stop else "cancels" if is_cancelled else "asks for"
            text = f"run {run} {verb} {step.name}"
        case EndRun(driver=run, ending=Suspension(outcome_count=count, waits=waits)):
            text = f"run {run} suspends after {count} outcomes, and awaits {[wait.name for wait in waits]}"
        case Listen(driver=run, suspension=Suspension(outcome_count=count, waits=waits)):
            text = f"run {run} lists {[wait.name for wait in waits]} after {count} outcomes"
        case _ if hasattr(event, "answer"):
            text = f"{event.step} {event.direction} #{event.attempt} is {event.answer.outcome} {event.answer.reason}"
        case _:
            text = repr(event).replace(repr(event.at), "...")
    if isinstance(event, RelayRequest):
        text += ", at another node"
    return f"{text}, while {list(event.at.queued)} have no slot" if event.at.queued else text
