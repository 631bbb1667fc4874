"""Shrunk scenarios that once broke the oracle. They keep their meaning when the generator changes."""

import pytest

from tests.generated.simulation import simulate
from tests.support.generated.scenario import CallFault, Command, Incident, Run, Saga, Scenario, Step

SCENARIOS = {
    "refund of a declined debit": (
        Saga("s", (Step("a", behavior="decline", retry="one_attempt", faults=(CallFault("reset"),)),)),
    ),
    "resumed run rejects an effect that happened": (
        Saga(
            "s",
            (Step("a", "effect", undo="by_key", behavior="reject", attempts="retries"),),
            runs=(Run(interrupt="in_effect"), Run(resume=True)),
        ),
    ),
    "best-effort step of throttled sagas": (
        Saga("s", (Step("a", "read_only", "key", retry="short", best_effort=True),), copies=24, timeout_s=45),
        Incident("down", duration_s=150, participant="left"),
    ),
    "effect that expires while the coordinator is down": (
        Saga("s", (Step("a", "effect", timeout_s=2),), runs=(Run(),)),
        Incident("crash", at_s=0.11, duration_s=20),
    ),
    "terminated saga under HALT": (
        Saga(
            "s",
            (Step("a"), Step("b", faults=(CallFault("lose_reply"),))),
            commands=(Command("terminate", at_s=1),),
            policy="HALT",
        ),
    ),
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario_passes(name):
    saga, *incidents = SCENARIOS[name]
    assert simulate(Scenario(0, (saga,), tuple(incidents))).violations == []
