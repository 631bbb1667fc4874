"""The oracle notices each broken rule of long steps, and the other seeds have none of these steps."""

from dataclasses import replace

import pytest

from amends._functions.api import savepoints
from amends_coordinator.core import guards, long_steps
from amends_coordinator.core.functions import stops
from tests.support.generated.draw import draw_scenario
from tests.support.generated.long_steps.draw import draw_long_scenario
from tests.support.generated.scenario import CallFault, Command, Incident, Rework, Saga, Scenario, Step
from tests.verification.generated.program import check

pytestmark = pytest.mark.slow

RESTORE = Step("b", guard="key", is_long=True, polls=6)
CUT_OFF = replace(
    RESTORE, form="read_only", waives_compensation=True, retry="one_attempt", faults=(CallFault("cut", count=8),)
)
ABORT = (Command("abort", at_s=2.5),)
HALF_IMPORT = replace(RESTORE, lookup="partial", behavior="fail", retry="two_attempts")
UPDATE = replace(RESTORE, form="read_only", waives_compensation=True)
IN_CHILD = Step("b", "read_only", "key", waives_compensation=True, child=Saga("child", (replace(UPDATE, name="long"),)))


def order(step, commands=()):
    return Saga("order", (Step("a"), step), commands=commands)


def provision(step, style, **options):
    return Saga("provision", (Step("a"), step), rework=Rework(style, **options))


def never(*_):
    return False


def always(*_):
    return True


def store_nothing(_draft, call, _report):
    return call


def do_nothing(*_):
    pass


def broken_rules(scenario):
    violations, _ = check(scenario)
    return {violation.rule for violation in violations}


@pytest.mark.parametrize(
    ("module", "name", "wrong", "saga", "rule"),
    [
        (guards, "handler_may_outlive", never, order(CUT_OFF), "overlap"),
        (
            guards,
            "may_still_run",
            never,
            order(replace(RESTORE, polls=2, behavior="hang", attempts="first"), (Command("abort", at_s=1.2),)),
            "piece-left",
        ),
        (guards, "may_still_run", always, order(RESTORE, ABORT), "unproven-without-cause"),
        (
            long_steps,
            "record_report",
            store_nothing,
            order(replace(RESTORE, behavior="fail", attempts="first")),
            "piece-repeated",
        ),
        (
            long_steps,
            "costs_no_budget",
            never,
            order(replace(RESTORE, timeout_s=2, retry="one_attempt")),
            "healthy-rolled-back",
        ),
        (guards, "may_have_found_part", never, order(HALF_IMPORT), "piece-missing"),
        (guards, "may_have_found_part", never, provision(HALF_IMPORT, ""), "piece-missing"),
        (guards, "undo_awaits_stop", never, provision(UPDATE, "fails"), "piece-after-undo"),
        (guards, "undo_awaits_stop", never, provision(UPDATE, "cancelled", past_pivot=True), "piece-after-undo"),
        (guards, "may_stop_midway", never, provision(UPDATE, "after_cancel"), "unproven-without-cause"),
        (
            guards,
            "may_wake_after_undo",
            never,
            provision(replace(RESTORE, polls=1, behavior="hang", attempts="first"), "beside", at_s=4),
            "piece-after-undo",
        ),
    ],
)
@pytest.mark.invariant("S2", "S3", "S4", "S5", "S12")
def test_planted_bug_is_noticed(monkeypatch, module, name, wrong, saga, rule):
    scenario = Scenario(1, (saga,))
    assert broken_rules(scenario) == set()

    monkeypatch.setattr(module, name, wrong)

    assert rule in broken_rules(scenario)


@pytest.mark.parametrize("saga", [provision(UPDATE, "beside"), provision(IN_CHILD, "fails")], ids=["beside", "child"])
@pytest.mark.invariant("S3")
def test_undo_that_neither_waits_nor_admits_its_doubt_is_noticed(monkeypatch, saga):
    scenario = Scenario(1, (saga,))
    assert broken_rules(scenario) == set()

    monkeypatch.setattr(savepoints, "_awaited_writes", lambda *_: set())
    assert broken_rules(scenario) == set()

    monkeypatch.setattr(stops, "doubt_dependents", do_nothing)
    assert "piece-after-undo" in broken_rules(scenario)


@pytest.mark.invariant("S12")
def test_error_that_spends_the_budget_in_a_shutdown_is_noticed(monkeypatch):
    sigterm = Incident("sigterm", at_s=0.3, participant="left")
    scenario = Scenario(1, (order(replace(RESTORE, retry="one_attempt")),), (sigterm,))
    assert broken_rules(scenario) == set()

    monkeypatch.setattr(long_steps, "costs_no_budget", lambda call, _: guards.has_advanced(call))

    assert broken_rules(scenario) == {"healthy-rolled-back"}


def test_only_their_own_scenarios_have_long_steps():
    """An earlier release has no `heartbeat=`."""
    assert not any(draw_scenario(seed).has_long_steps for seed in range(50))
    assert sum(draw_long_scenario(seed).has_long_steps for seed in range(50)) > 40
