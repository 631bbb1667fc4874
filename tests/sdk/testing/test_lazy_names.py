"""Lazy exports of `amends.testing`."""

from __future__ import annotations

import ast
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from amends import testing

pytestmark = pytest.mark.unit

LIGHT = """\
import sys
import amends.testing
sys.exit("loaded the coordinator" if "amends_coordinator" in sys.modules or "grpc" in sys.modules else 0)
"""

WITHOUT_THE_EXTRA = """\
import sys
sys.modules["structlog"] = None
import amends.testing
try:
    amends.testing.Rehearsal
except ModuleNotFoundError as error:
    sys.exit(0 if 'amends[coordinator]' in str(error) else str(error))
sys.exit("it was there")
"""


def test_runtime_exports_match_type_checking_imports() -> None:
    tree = ast.parse(Path(testing.__file__).read_text("utf-8"))
    block = next(node for node in tree.body if isinstance(node, ast.If))
    imports = [node for node in block.body if isinstance(node, ast.ImportFrom) and node.module != "types"]
    seen = {alias.name: node.module or "" for node in imports for alias in node.names}
    assert set(seen) == set(testing.__all__)
    for name, home in seen.items():
        assert getattr(testing, name) is vars(import_module(home))[name], name
    assert set(testing.__all__) <= set(dir(testing))


def test_a_run_without_rehearsals_loads_no_coordinator() -> None:
    """pytest loads the plugin wherever amends is installed."""
    done = subprocess.run([sys.executable, "-c", LIGHT], check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_missing_extra_error_names_the_install_command() -> None:
    done = subprocess.run([sys.executable, "-c", WITHOUT_THE_EXTRA], check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
