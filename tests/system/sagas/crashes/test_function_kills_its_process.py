"""A saga function that kills its embedded application ends in a dead letter, so that the application can start."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.crash, pytest.mark.timeout(240)]

KILLED = 9
PROGRAM = f"""
import os, sys, time
from datetime import timedelta
import amends

service = amends.Service("crashes.Reports", barrier=False)

@service.saga(timeout=timedelta(days=1), retry=amends.Retry(maximum_refusal_count=2))
async def report(saga: amends.RunningSaga) -> None:
    os._exit({KILLED})  # stands in for the kernel, when the function runs out of memory

with amends.embedded_sync(sys.argv[1], services=[service], name="reports") as client:
    handle = client.start(report(), saga_id="report-1")
    while not (letters := handle.get().dead_letters):
        time.sleep(0.05)
    print(letters[0].last_error)
"""


@pytest.mark.invariant("L1")
def test_function_is_parked_after_its_budget_of_failed_runs(tmp_path):
    command = [sys.executable, "-c", PROGRAM, f"sqlite:///{tmp_path}/sagas.db"]

    starts = [subprocess.run(command, timeout=70, check=False, capture_output=True, text=True) for _ in range(3)]

    assert [start.returncode for start in starts] == [KILLED, KILLED, 0]
    assert "the run's process has died" in starts[-1].stdout
