"""Sagas that release 0.11.0 started on its guesses about their code finish rightly on declarations."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import CHECKOUT
from tests.support.release import python_path

pytestmark = [pytest.mark.compatibility, pytest.mark.slow]

PROGRAM = Path(__file__).with_name("undeclared_program.py")
RECEIVED = {
    "prefixed": {"number": "17", "note": ""},
    "hidden-fee": {"amount": 130},
    "expired-quote": {"amount": 7, "tags": ["gift"]},
    "expired-model": {"number": "17", "amount": 7},
    "regional": {"amount": 4, "region": "north", "double": 8},
    "stamped": {"amount": 4},
    "signalled": {"amount": 8},
    "parent": {"amount": 4},
    "function": {"amount": 130},
    "json-quote": {"amount": 1, "tags": ["a"]},
    "json-model": {"number": "5", "amount": 1},
    "json-prefixed": {"number": "6", "note": ""},
}
"""The request that each saga's last step must get. Every validator has run on it exactly once."""


def play(role, tree, ledger_url, folder):
    command = [sys.executable, "-P", PROGRAM, role, ledger_url]
    environment = {**os.environ, "PYTHONPATH": python_path(tree)}
    return subprocess.check_output(command, cwd=folder, env=environment, text=True, timeout=120)


@pytest.mark.timeout(300)
@pytest.mark.invariant("S4", "S9")
def test_sagas_that_were_killed_during_their_calls_finish_after_the_upgrade(release_0_11_0, ledger_url, tmp_path):
    play("begin", release_0_11_0, ledger_url, tmp_path)

    report = json.loads(play("finish", CHECKOUT, ledger_url, tmp_path).splitlines()[-1])

    compensated = {"function": "Compensated", "lost-reply": "Compensated"}
    assert report["outcomes"] == dict.fromkeys(RECEIVED, "Committed") | compensated
    assert report["received"] == RECEIVED
    assert report["undone"] == ["echo 17 17", "echo 9 9", "hold 41"]
    assert report["held"] == 0
