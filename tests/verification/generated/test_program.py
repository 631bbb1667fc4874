"""`make generated` passes on the real engine, and finds, shrinks and replays a planted bug."""

import re

import pytest

from amends_coordinator.core import guards
from amends_coordinator.core.model.states import IntentState
from tests.support.generated.draw import draw_scenario
from tests.support.generated.scenario import CallFault, Run, Saga, Scenario, Step
from tests.support.generated.shrink import decode, encode, shrink
from tests.verification.generated.program import main
from tests.verification.generated.simulation import simulate


@pytest.mark.slow
def test_first_seeds_pass(capsys):
    assert main(["--seeds", "6"]) == 0
    *_, pairs, last = capsys.readouterr().out.splitlines()
    assert pairs == "nesting: pairs=2 differences=0"
    assert re.fullmatch(r"generated: sagas=\d\d? violations=0 unfinished=0", last)


@pytest.mark.slow
def test_full_run_fails_if_a_feature_never_occurred(monkeypatch, capsys):
    monkeypatch.setattr("tests.verification.generated.program.FULL_SEEDS", 1)

    assert main([]) == 1

    output = capsys.readouterr().out
    assert "untested: waited is 0 in the line 'lock waiters'" in output
    assert "untested: terminate is 0 in the line 'functions'" in output
    assert "violations=0 unfinished=0" in output


@pytest.mark.slow
def test_seed_gives_the_same_run():
    """Several clients wait for one saga here, so the order in which they wake must repeat too."""
    runs = tuple(Run(attach="create", overlaps=True) for _ in range(6))
    slow = Step("a", "pivot", faults=(CallFault("lose_reply"),))
    for scenario in (draw_scenario(3), Scenario(0, (Saga("s", (slow,), runs),))):
        first, second = (simulate(scenario, trace=True).trace for _ in range(2))
        assert "write" in first
        assert first == second


def test_scenarios_survive_encoding():
    for scenario in map(draw_scenario, range(50)):
        assert decode(encode(scenario)) == scenario


def test_shrinker_keeps_only_what_the_failure_needs():
    def fails(scenario):
        return any(step.lookup == "explicit" for saga in scenario.sagas for step in saga.steps)

    def is_plain(scenario):  # a static participant's name and guard cannot shrink one at a time
        return all(step.participant != "legacy" for saga in scenario.sagas for step in saga.steps)

    large = next(filter(fails, filter(is_plain, map(draw_scenario, range(100)))))
    (saga,) = shrink(large, fails).sagas
    assert shrink(large, fails) == Scenario(
        large.seed, (Saga(saga.name, (Step(saga.steps[0].name, lookup="explicit"),)),)
    )


def test_damaged_replay_is_refused(capsys):
    with pytest.raises(SystemExit):
        main(["--replay", encode(draw_scenario(0))[:-12]])
    assert "--replay needs the whole word" in capsys.readouterr().err


@pytest.mark.exhaustive
def test_planted_bug_is_found_shrunk_and_replayed(monkeypatch, capsys):
    """S4: the planted core treats an unknown outcome as an action that did not happen."""
    real = guards.needs_compensation
    with monkeypatch.context() as planted:
        planted.setattr(guards, "needs_compensation", lambda each: real(each) and each.state is not IntentState.UNKNOWN)
        seed = next(seed for seed in range(60) if simulate(draw_scenario(seed)).violations)
        assert main(["--first", str(seed), "--seeds", "1"]) == 1
        (word,) = re.findall(r'replay: make generated ARGS="--replay (\S+)"', capsys.readouterr().out)
        (saga,) = decode(word).sagas
        assert len(saga.steps) <= 2
        assert main(["--replay", word]) == 1
        assert "effect-left: " in capsys.readouterr().out
    assert main(["--replay", word]) == 0
