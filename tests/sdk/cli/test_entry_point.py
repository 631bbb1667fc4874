"""The entry point: missing extras, lazy imports and help."""

from __future__ import annotations

import subprocess
import sys

import pytest
from typer.testing import CliRunner

from amends.cli.app import app

WITHOUT = """\
import sys
sys.modules[{module!r}] = None
sys.argv = {argv!r}
from amends.cli import main
sys.exit(main())
"""
LOADED = """\
import sys
from amends.cli import main
early = {"typer", "rich", "amends_coordinator"} & set(sys.modules)
sys.argv = ["amends", "version"]
assert main() == 0
unasked = {"amends_coordinator", "sqlalchemy", "pydantic_settings"} & set(sys.modules)
sys.exit(f"{early} {unasked}" if early or unasked else 0)
"""


def python(program: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", program], check=False, capture_output=True, text=True)


@pytest.mark.parametrize("module", ["typer", "rich"])
@pytest.mark.slow
def test_without_the_cli_extra(module: str) -> None:
    done = python(WITHOUT.format(module=module, argv=["amends", "version"]))
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == 'The amends command needs the cli extra. In a checkout, run: pip install ".[cli]"\n'


@pytest.mark.slow
def test_imports_are_lazy() -> None:
    done = python(LOADED)
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("amends ")


@pytest.mark.parametrize("group", [[], ["saga"], ["definition"], ["participant"], ["deadletter"]])
def test_command_summaries_fit_80_columns(runner: CliRunner, group: list[str]) -> None:
    done = runner.invoke(app, [*group, "--help"], env={"COLUMNS": "80"})
    assert done.exit_code == 0
    assert "..." not in done.stdout.partition("Commands:")[2]


def test_version_flag(runner: CliRunner) -> None:
    received = runner.invoke(app, ["--version"])
    assert (received.exit_code, received.stdout) == (0, runner.invoke(app, ["version"]).stdout)
    assert received.stdout.startswith("amends")
