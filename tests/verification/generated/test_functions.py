"""Generated saga functions survive kills, and their oracle finds planted bugs."""

from dataclasses import replace

import pytest

from amends.participant._runs.run import Run
from amends.participant._runs.steps import AskedWait
from amends_coordinator.core import guards
from tests.support.generated.functions.draw import draw_function_scenario
from tests.support.generated.functions.syntax import (
    Block,
    Call,
    Cancellable,
    Case,
    Child,
    Gather,
    Program,
    Receive,
    Reject,
    Request,
    Sleep,
    Try,
)
from tests.support.generated.scenario import Incident, Scenario
from tests.support.generated.shrink import describe, encode
from tests.verification.generated import functions
from tests.verification.generated.functions import EVERY_POINT, simulate_functions
from tests.verification.generated.program import main

pytestmark = pytest.mark.slow

SEAT = Call("seat", "call")
PAYMENT = Try((Call("pay", "pivot", is_rejected=True, flaw="slow"),), (Call("pay_again", "pivot"),))
CANCELLED_TOO_LATE = Cancellable((Call("cancel_pay", "pivot", flaw="slow"), Call("ship", "call")))
KILLS = ("kill_worker", "kill_node")


def scenario_of(*body, commands=(), incidents=()):
    return Scenario(0, (Case("f0", Program(body), commands),), incidents)


def broken_rules(scenario):
    return {violation.rule for violation in simulate_functions(scenario).violations}


def test_kills_at_every_point_change_nothing():
    kills = tuple(Incident(kind, at_count=EVERY_POINT) for kind in KILLS)
    report = simulate_functions(scenario_of(SEAT, Receive("card"), PAYMENT, incidents=kills))
    assert report.violations == []
    assert report.counts["kills"] == 2 * report.counts["points"] > 50


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", KILLS)
def test_one_kill_at_any_point_changes_nothing(kind):
    """With kills at every point no run lives long, so none would meet a kill after several live steps."""
    waits = Block((Sleep("pause", rival="signal"), Receive("card")))
    calls = Block((SEAT, Child("room", "call", Program((SEAT,)))))
    scenario = scenario_of(Gather((waits, calls), reports_order=True), PAYMENT, Call("mail", "call"))
    unharmed = simulate_functions(scenario)

    for point in range(1, unharmed.counts["points"] + 1):
        report = simulate_functions(replace(scenario, incidents=(Incident(kind, at_count=point),)))
        assert (report.violations, report.results, report.counts["kills"]) == ([], unharmed.results, 1), point


def ignore_unasked_steps(run):
    """Discard the outcomes of the recorded steps that a run has not asked for, as if they were cancelled sleeps."""
    for name in run._unasked:
        run._asked[name] = AskedWait(name, wait=None)
        run._asked[name].outcome.cancel()
    run._unasked.clear()


def test_drawn_edit_repeats_an_effect_without_the_history_check(monkeypatch, capsys):
    """A renamed step has a new idempotency key, so no barrier stops it."""
    scenarios = map(draw_function_scenario, range(300))
    renaming = (scenario for scenario in scenarios if "edit='rename'" in describe(scenario))
    with monkeypatch.context() as planted:
        planted.setattr(Run, "_report_unasked", ignore_unasked_steps)
        planted.setattr(functions, "BOUND_S", 60)
        found = next(scenario for scenario in renaming if "duplicated" in broken_rules(scenario))
        assert main(["--replay", encode(found)]) == 1
        assert "duplicated: " in capsys.readouterr().out

    report = simulate_functions(found)
    assert report.violations == []
    assert report.counts["mismatches"]


@pytest.mark.parametrize(
    ("guard", "answer", "scenario", "rule"),
    [
        (
            "abort_awaited_pivot",
            False,
            scenario_of(PAYMENT, commands=(Request("abandoned_abort", trigger="pivot_open"),)),
            "abort-ignored",
        ),
        ("needs_compensation", False, scenario_of(SEAT, Reject()), "effect-left"),
        ("sleep_has_ended", True, scenario_of(Sleep("pause"), SEAT), "wrong-effect"),
        ("has_listed_waits", False, scenario_of(Call("pack", "call", flaw="slow", rival="reminder")), "wait-late"),
        ("pivot_stops_waits", False, scenario_of(CANCELLED_TOO_LATE), "failed-run"),
        ("waits_yielding_to_calls", (), scenario_of(CANCELLED_TOO_LATE), "failed-run"),
    ],
)
def test_oracle_finds_a_broken_guard(monkeypatch, guard, answer, scenario, rule):
    assert broken_rules(scenario) == set()
    monkeypatch.setattr(guards, guard, lambda *_: answer)
    assert rule in broken_rules(scenario)


def test_oracle_finds_a_charge_after_a_cancellation(monkeypatch):
    """S6. The listener would end during the first step, and the pivot would be refused, so both guards must go."""
    scenario = scenario_of(Cancellable((Call("cancel_pack", "call", flaw="slow"), Call("pay", "pivot"))))
    assert broken_rules(scenario) == set()

    monkeypatch.setattr(guards, "has_listed_waits", lambda *_: False)
    monkeypatch.setattr(guards, "has_seen_everything", lambda *_: True)
    assert broken_rules(scenario) == {"cancel-ignored"}
