"""The SDK, CLI, settings, participant tables and protos of each release are still there."""

import os
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from tests.support.release import CHECKOUT, python_path

pytestmark = [pytest.mark.compatibility, pytest.mark.slow]


@cache
def surface(tree):
    command = [sys.executable, Path(__file__).with_name("surface.py")]
    return set(
        subprocess.check_output(command, env=os.environ | {"PYTHONPATH": python_path(tree)}, text=True).split("\n")
    )


@pytest.mark.sampled(2)
def test_released_names_and_arguments_remain(each_release):
    old = surface(each_release)
    new = surface(CHECKOUT)
    assert {"amends.SagaClient.run takes saga_id", "amends saga start --wait", "setting lease_ttl_s"} <= old
    removed = [line for line in old - new if " required " not in line]
    newly_required = [line for line in new - old if " required " in line and f"{line.split()[0]} is ours" in old]
    assert not removed + newly_required, "\n".join(sorted(removed + newly_required))


@pytest.mark.sampled(2)
def test_protos_have_no_breaking_change(each_release):
    command = [Path(sys.executable).with_name("buf"), "breaking", "proto", "--against", each_release / "proto"]
    result = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
