"""The sagas with long steps that `make explore` searches. The test suite runs `LONG_SAMPLE`.

A shape such as "C-P" is a compensatable step and then a pivot. `shapes.Scenario` explains the notation.
"""

from dataclasses import dataclass, replace

from amends_coordinator.core.model.states import FailurePolicy, Guarantee
from tests.verification.model.explore.shapes import TICK_US, Scenario, plan_of

HEARTBEAT_US = 2 * TICK_US
"""It is longer than a backoff and than the grace period, so neither of those gives a handler time to stop."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LongScenario(Scenario):
    """A saga with long steps.

    Attributes:
        heartbeats: The calls that have one, separated by spaces: "a" is the action of step a, and "undo-a" its
            compensation.
        slower: A deployment may have given a handler a longer heartbeat than its saga's definition has.
        embedded: A handler with a checkpoint is told to stop a heartbeat before the lease of its node ends.
        half_done: After a checkpoint, a handler may refuse or ask to try later, and a lookup may accept a part of the
            work. A handler may also fail in a shutdown, or finish and lose its reply.
        whole: The lookup is declared to find only finished work, and does so.
        backoff_grows: The backoff of a long action doubles after its first attempt.
    """

    heartbeats: str = ""
    slower: bool = False
    embedded: bool = False
    half_done: bool = False
    whole: bool = False
    backoff_grows: bool = False


def long_plan_of(scenario):
    plan = plan_of(scenario)
    long_calls = scenario.heartbeats.split()

    steps = []
    for step in plan.steps:
        changes = {}
        if step.name in long_calls:
            changes["action"] = replace(step.action, heartbeat_us=HEARTBEAT_US)
            if scenario.backoff_grows:
                retry = replace(step.action.retry, initial_delay_us=4 * TICK_US, maximum_delay_us=8 * TICK_US)
                changes["action"] = replace(changes["action"], retry=retry)
        if scenario.whole:
            changes["lookup"] = replace(step.lookup, finds_only_whole=True)
        if f"undo-{step.name}" in long_calls:
            changes["compensation"] = replace(step.compensation, heartbeat_us=HEARTBEAT_US)
        steps.append(replace(step, **changes))
    return replace(plan, steps=tuple(steps))


FAULTY = LongScenario(shape="C", guarantee=Guarantee.KEY, heartbeats="a", lookup=False, outages=False)
CALM = replace(FAULTY, crashes=False, timeouts=False, aborts=False)
ABORTED = replace(CALM, aborts=True)
OPERATED = replace(CALM, operator=True, terminate=True)
HALF_DONE = replace(CALM, lookup=True, half_done=True)
BACKING_OFF = replace(CALM, backoff_grows=True)

LONG_SAMPLE = (
    HALF_DONE,
    replace(BACKING_OFF, crashes=True),
    replace(ABORTED, slower=True, embedded=True),
    replace(CALM, rounds=2, crashes=True, clock_faults=True),
    replace(OPERATED, shape="C-O", heartbeats="b"),
    replace(CALM, shape="P", guarantee=Guarantee.BARRIER, lookup=True, crashes=True, rounds=2),
    replace(CALM, shape="U-O", heartbeats="undo-a", crashes=True),
)
LONG_SCENARIOS = (
    *LONG_SAMPLE,
    *(
        replace(options, shape=shape, guarantee=guarantee, lookup=lookup)
        for options in (FAULTY, OPERATED)
        for shape in "CPR"
        for guarantee, lookup in ((Guarantee.KEY, False), (Guarantee.KEY, True), (Guarantee.BARRIER, False))
    ),
    replace(FAULTY, guarantee=Guarantee.BARRIER, lookup=True),
    replace(OPERATED, shape="P", guarantee=Guarantee.BARRIER, lookup=True),
    replace(FAULTY, slower=True, embedded=True),
    replace(ABORTED, guarantee=Guarantee.NONE, rounds=2, outages=True),
    replace(ABORTED, crashes=True, at_most_once=True),
    replace(ABORTED, attempts=2, rounds=3),
    replace(ABORTED, lookup=True, settle=True),
    replace(ABORTED, queues=True),
    replace(OPERATED, needs_response=True, aborts=True),
    replace(CALM, shape="C-O", rounds=2),
    *(replace(FAULTY, shape=shape, heartbeats="b") for shape in ("C-O", "C-O~", "C-Q")),
    replace(CALM, shape="O-O", rounds=2),
    replace(ABORTED, heartbeats="a undo-a"),
    replace(OPERATED, shape="U-O", heartbeats="undo-a", slower=True),
    *(replace(CALM, shape="C-C-O", heartbeats="undo-b", policy=policy) for policy in FailurePolicy),
    replace(CALM, shape="(C|C)"),
    replace(CALM, shape="(C|Q)", crashes=True),
    replace(CALM, shape="(C|O)", guarantee=Guarantee.BARRIER, heartbeats="a b"),
    replace(OPERATED, shape="(C|Q)", resolves=False),
    *(replace(FAULTY, shape=shape, lookup=True, half_done=True) for shape in "CP"),
    *(replace(OPERATED, shape=shape, lookup=True, half_done=True) for shape in "CPR"),
    replace(HALF_DONE, rounds=2),
    replace(HALF_DONE, backoff_grows=True),
    replace(HALF_DONE, needs_response=True, rounds=2),
    *(replace(HALF_DONE, shape=shape, rounds=2, whole=True) for shape in "CP"),
    replace(HALF_DONE, shape="P", rounds=2, refusals=2, crashes=True),
    replace(HALF_DONE, lookup=False, aborts=True, outages=True),
    replace(HALF_DONE, needs_response=True, operator=True),
    replace(HALF_DONE, at_most_once=True, aborts=True),
    replace(HALF_DONE, queues=True),
    replace(HALF_DONE, shape="C-O", aborts=True),
    *(replace(HALF_DONE, shape=shape, heartbeats="b", aborts=True) for shape in ("C-O", "C-O~")),
)
