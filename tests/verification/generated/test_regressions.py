"""Shrunk scenarios that once broke the oracle. They keep their meaning when the generator changes."""

import pytest

from amends._steps.python_steps import declared_barriers
from amends_coordinator.core import children, decide, flow, guards
from amends_coordinator.core.operations import restore
from amends_coordinator.engine.execution import requests
from tests.support.generated.scenario import HANDLER, NEVER, CallFault, Command, Incident, Run, Saga, Scenario, Step
from tests.verification.generated.simulation import simulate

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
    "read-only call with a window while the clock is corrected": (
        Saga("s", (Step("a", "read_only", window_s=20, faults=(CallFault("lose_reply"),)),)),
        Incident("clock_correction", duration_s=1, amount_s=30),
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


RESET = (CallFault("reset"),)
SLOW_CHILD = Saga("child", (Step("a", "sleep", wait_s=10), Step("b")))
UNGUARDED_CHILD = Saga("child", (Step("a", guard="none", undo="by_key", faults=RESET),))
RULES = {
    "must_abort_child": (
        guards,
        "abort-ignored",
        Saga("s", (Step("a", child=SLOW_CHILD, undo_child=SLOW_CHILD),), commands=(Command("abort", at_s=1),)),
    ),
    "lost_fields": (
        guards,
        "effect-left",
        Saga("s", (Step("a", protobuf=True, undo="filled", at_most_once=True, faults=RESET),)),
    ),
    "child_passes_doubt": (guards, "doubt-lost", Saga("s", (Step("a", "pivot", child=UNGUARDED_CHILD),))),
    "owes_notice": (
        children,
        "notice-missing",
        Saga(
            "s", (Step("a", "retriable", behavior="reject", retry="one_attempt"),), handler=Step(HANDLER, "retriable")
        ),
    ),
    "_length_us": (flow, "woke-early", Saga("s", (Step("a", "sleep", reads="input", until=True), Step("b")))),
    "forbids_repeat": (
        guards,
        "duplicated",
        Saga("s", (Step("a", guard="naive", participant="legacy", faults=RESET),)),
    ),
    "_barrier_changed": (
        requests,
        "effect-left",
        Saga("s", (Step("a", guard="rolling", participant="right", retry="one_attempt", faults=RESET),), copies=8),
        Incident("rollout", duration_s=60),
    ),
    "try_later_is_charged": (
        guards,
        "letter-missing",
        Saga(
            "s",
            (
                Step("a", undo_behavior="try_later", undo_attempts=NEVER, undo_retry="short"),
                Step("b", behavior="reject"),
            ),
        ),
    ),
    "awaits_client": (
        guards,
        "healthy-rolled-back",
        Saga("s", (Step("a", protobuf=True),), runs=(Run(ending="detach"),)),
        Incident("restore", at_s=3),
    ),
    "must_pause": (
        restore,
        "duplicated",
        Saga(
            "s",
            (
                Step("a", behavior="reject"),
                Step("b", "on_compensated", "none", behavior="reject", attempts="first", retry="one_attempt"),
            ),
            operator="retry",
        ),
        Incident("restore", at_s=0.8, duration_s=1, amount_s=20, lost_s=3),
    ),
    "clamp_future_times": (
        decide,
        "unfinished",
        Saga("s", (Step("a", "retriable", faults=RESET),)),
        Incident("clock_correction", duration_s=0.3, amount_s=86_400),
    ),
}


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("name", RULES)
def test_scenario_fails_only_without_its_rule(name, monkeypatch):
    """S3, S4, L1: children, handlers, static participants, rollouts, restores and clock steps reach their rules."""
    module, rule, saga, *incidents = RULES[name]
    scenario = Scenario(0, (saga,), tuple(incidents))
    assert simulate(scenario).violations == []
    monkeypatch.setattr(module, name, lambda *_: False)
    assert rule in {each.rule for each in simulate(scenario).violations}


def test_retention_resumes_after_a_restore():
    restore = Incident("restore", at_s=1, duration_s=400, amount_s=20)
    assert simulate(Scenario(0, (Saga("s", (Step("a"),)),), (restore,), retention_s=20)).violations == []


@pytest.mark.slow
def test_compensation_gets_the_lost_response_from_a_declared_barrier(monkeypatch):
    """S4: few seeds lose the only reply of a step that has a declared compensation and no lookup."""
    found = []
    completed = declared_barriers.completed
    monkeypatch.setattr(declared_barriers, "completed", lambda *given: found.append(given) or completed(*given))
    steps = [Step("a", guard=guard, retry="one_attempt", faults=RESET) for guard in ("barrier", "provider")]
    sagas = tuple(Saga(step.guard, (step,)) for step in steps)
    assert simulate(Scenario(0, sagas, declares=True)).violations == []
    assert len(found) == 2


@pytest.mark.parametrize(
    ("guard", "fault"),
    [("may_be_created_again", CallFault("late")), ("may_have_undone_earlier", CallFault("reset", "compensation"))],
)
@pytest.mark.invariant("S4", "L1")
def test_rollback_of_a_named_resource_needs_its_rule(guard, fault, monkeypatch):
    """The scenario ends cleanly with the rule. Without it, the oracle finds a violation or a dead letter."""
    create = Step("a", guard="key", lookup="declared", codes="already_done", conflicts=True, faults=(fault,))
    scenario = Scenario(seed=0, sagas=(Saga("s", (create, Step("b", behavior="reject"))),))
    report = simulate(scenario)
    assert not report.violations
    assert report.evidences[0].summary.unproven
    assert not report.evidences[0].summary.letters

    monkeypatch.setattr(guards, guard, lambda *_: False)
    report = simulate(scenario)
    assert report.violations or report.evidences[0].summary.letters
