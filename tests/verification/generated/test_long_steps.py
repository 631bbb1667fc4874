"""The oracle notices each broken rule of long steps, and the other seeds have none of these steps."""

from dataclasses import replace

import pytest

from amends_coordinator.core import guards, long_steps
from tests.support.generated.draw import draw_scenario
from tests.support.generated.long_steps.draw import draw_long_scenario
from tests.support.generated.scenario import CallFault, Command, Saga, Scenario, Step
from tests.verification.generated.simulation import simulate

pytestmark = pytest.mark.slow

RESTORE = Step("b", guard="key", is_long=True, polls=6)
CUT_OFF = replace(
    RESTORE, form="read_only", waives_compensation=True, retry="one_attempt", faults=(CallFault("cut", count=8),)
)
ABORT = (Command("abort", at_s=2.5),)


def order(step, commands=()):
    return Saga("order", (Step("a"), step), commands=commands)


def never(*_):
    return False


def always(*_):
    return True


def store_nothing(_draft, call, _report):
    return call


def broken_rules(scenario):
    return {violation.rule for violation in simulate(scenario).violations}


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
    ],
)
@pytest.mark.invariant("S2", "S4", "S5", "S12")
def test_planted_bug_is_noticed(monkeypatch, module, name, wrong, saga, rule):
    scenario = Scenario(1, (saga,))
    assert broken_rules(scenario) == set()

    monkeypatch.setattr(module, name, wrong)

    assert rule in broken_rules(scenario)


def test_only_their_own_scenarios_have_long_steps():
    """An earlier release has no `heartbeat=`."""
    assert not any(draw_scenario(seed).has_long_steps for seed in range(50))
    assert sum(draw_long_scenario(seed).has_long_steps for seed in range(50)) > 40
