"""Finds the files that a test module uses, without importing it."""

import re
from functools import cache
from pathlib import Path

from tools.ci.durations import CHECKOUT

ROOTS = (".", "sdk", "coordinator", "participants")
FOLLOWED = ("tests/", "benchmarks/", "tools/")
"""The imports of the product are not followed, because nearly every test would then use all of it."""

IMPORT = re.compile(r"^ *(?:lazy )?(?:from ([\w.]+) import (\([^)]*\)|.*)|import ([\w.]+))", re.MULTILINE)


def all_modules() -> list[str]:
    """Return the path of every test module."""
    return sorted(path.relative_to(CHECKOUT).as_posix() for path in (CHECKOUT / "tests").rglob("test_*.py"))


@cache
def files_used_by(module: str) -> frozenset[str]:
    """Return a test module, its helpers and its folders' `conftest.py`, and the files that any of them imports."""
    # The conftest.py of all tests is left out. It imports what only some fixtures need.
    conftests = (f"{folder}/conftest.py" for folder in Path(module).parents[:-2])
    pending = [module, *filter(_exists, conftests)]

    used = set[str]()
    while pending:
        path = pending.pop()
        if path not in used and path.startswith(FOLLOWED):
            pending += _imported_by(path)
        used.add(path)
    return frozenset(used)


@cache
def source_of(path: str) -> str:
    """Return the text of a file in the checkout."""
    return (CHECKOUT / path).read_text("utf-8")


@cache
def _imported_by(path: str) -> list[str]:
    names = list[str]()
    for package, members, plain in IMPORT.findall(source_of(path)):
        names.append(package or plain)
        names += (f"{package}.{member}" for member in re.findall(r"\b[a-z]\w*", members))
    return [file for name in names for file in _files_named(name)]


@cache
def _files_named(name: str) -> list[str]:
    stems = (Path(root, *name.split(".")).as_posix() for root in ROOTS)
    return [file for stem in stems for file in (f"{stem}.py", f"{stem}/__init__.py") if _exists(file)]


def _exists(path: str) -> bool:
    return (CHECKOUT / path).exists()
