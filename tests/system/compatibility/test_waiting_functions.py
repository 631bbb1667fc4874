"""This SDK and coordinator finish the saga functions that a release left waiting."""

import os
import subprocess
import sys

import pytest

from tests.support.release import CHECKOUT, python_path, release_fixtures_since

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(300)]


def calls_of(tree, role, ledger_url):
    command = [sys.executable, "-m", "tests.system.compatibility.waiting_functions", role, ledger_url]
    environment = os.environ | {"PYTHONPATH": python_path(tree)}
    return sorted(subprocess.check_output(command, cwd=CHECKOUT, env=environment, text=True).splitlines())


@pytest.mark.sampled(2)
@pytest.mark.parametrize("recent_release", release_fixtures_since("release_0_6_0"), indirect=True)
def test_released_history_replays_without_repeating_a_step(recent_release, ledger_url):
    assert calls_of(recent_release, "begin", ledger_url) == [
        f"{saga_id} {call}"
        for saga_id in ("aborted", "paid")
        for call in ("charge expired", "reserve cup", "reserve tea")
    ]
    assert calls_of(CHECKOUT, "finish", ledger_url) == [
        "aborted apologize",
        "aborted release CUP",
        "aborted release TEA",
        "paid charge visa",
    ]
