"""Every missing extra is reported with the name to install."""

import importlib
import sys
import tomllib
from pathlib import Path

import pytest

from amends._process.extras import MODULES, require_extra

PYPROJECT = Path(__file__).parents[2] / "pyproject.toml"
EXTRAS = tomllib.loads(PYPROJECT.read_text("utf-8"))["project"]["optional-dependencies"]


@pytest.mark.parametrize("extra", EXTRAS)
def test_installed_extra_is_accepted_and_a_missing_one_is_named(extra, monkeypatch):
    require_extra(extra)
    module = MODULES[extra][-1]
    monkeypatch.setitem(sys.modules, module, None)

    with pytest.raises(ModuleNotFoundError) as raised:
        require_extra(extra)

    assert str(raised.value) == f"No module named {module!r}. Add the extra to your install command: amends[{extra}]"
    assert raised.value.name == module


def test_fault_matrix_command_names_the_coordinator_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "structlog", None)
    monkeypatch.delitem(sys.modules, "amends.testing.__main__", raising=False)

    with pytest.raises(ModuleNotFoundError, match=r"amends\[coordinator\]"):
        importlib.import_module("amends.testing.__main__")
