"""The multi-node simulation passes, repeats itself, and detects a ledger without fencing."""

import re
import subprocess
import sys

import pytest

from amends_coordinator.core import guards
from amends_coordinator.engine.execution import admission
from tests.support.processes import CHECKOUT
from tests.verification.model.simulation.__main__ import main
from tests.verification.model.simulation.simulation import FAULTS, simulate

pytestmark = pytest.mark.model


@pytest.mark.slow
def test_invariants_hold_under_every_fault(capsys):
    assert main(["--seeds", "8"]) == 0
    events, summary = capsys.readouterr().out.splitlines()
    assert summary == "simulate: seeds=8 violations=0 unfinished=0"
    assert {*FAULTS, "fence", "lost_reply", "abort", "no_slot", "turn_away"} <= set(re.findall(r"(\w+)=", events))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "wrong", "violation"),
    [
        (admission, "defer", lambda decision, *_: decision, "S13: .* recorded an attempt of .* without a slot"),
        (guards, "was_turned_away", lambda _: False, "S13: .* was turned away, and is kept"),
        (admission.Admission, "close", lambda _: None, "S13: every saga has ended, and .* holds"),
    ],
    ids=["attempt_without_slot", "turn_away_is_kept", "leak"],
)
def test_planted_bug_in_the_queue_is_found(owner, name, wrong, violation, monkeypatch):
    """S13."""
    monkeypatch.setattr(owner, name, wrong)
    assert any(re.match(violation, found) for seed in range(40) for found in simulate(seed).violations)


@pytest.mark.slow
def test_missing_fencing_is_found_and_replays_in_another_process(capsys):
    seed = next(seed for seed in range(100) if simulate(seed, fencing=False).violations)
    assert main(["--seeds", "1", "--first", str(seed), "--no-fencing", "--trace"]) == 1
    output = capsys.readouterr().out
    assert "S7: fenced node" in output
    arguments = re.search(r'replay: make simulate SEEDS=1 ARGS="(.*)"', output)[1].split()
    command = [sys.executable, "-m", "tests.verification.model.simulation", "--seeds", "1", *arguments]
    assert subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, check=False).stdout == output
