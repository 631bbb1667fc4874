"""Lazy loading of the names in `amends`."""

from __future__ import annotations

import ast
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import amends

pytestmark = pytest.mark.unit

LIGHT = """\
import sys
import amends.v1.saga_pb2
heavy = {"amends.client", "amends.participant", "amends.saga", "opentelemetry", "grpc"} & set(sys.modules)
sys.exit(f"loaded: {heavy}" if heavy else 0)
"""


def promised() -> dict[str, str]:
    tree = ast.parse(Path(amends.__file__).read_text("utf-8"))
    block = next(node for node in tree.body if isinstance(node, ast.If))
    imports = [node for node in block.body if isinstance(node, ast.ImportFrom)]
    return {alias.name: node.module or "" for node in imports for alias in node.names}


def test_exports_match_type_checker_imports() -> None:
    seen = promised()
    assert set(seen) == set(amends.__all__)
    for name, home in seen.items():
        assert getattr(amends, name) is vars(import_module(home))[name], name
    assert set(amends.__all__) <= set(dir(amends))


def test_unknown_name_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="module 'amends' has no attribute 'Sagga'"):
        _ = amends.Sagga


@pytest.mark.slow
def test_generated_code_does_not_load_the_sdk() -> None:
    done = subprocess.run([sys.executable, "-c", LIGHT], check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
