"""Extracts a release from git history, so that tests can run its code."""

import asyncio
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

FIRST_RELEASE = "3eac61c"
SECOND_RELEASE = "bc7ef4f"
THIRD_RELEASE = "d712eba2"
FOURTH_RELEASE = "3f679160"
FIFTH_RELEASE = "8a070b83"
SIXTH_RELEASE = "e85f68e6"
SEVENTH_RELEASE = "a056df78"
EIGHTH_RELEASE = "dfd4f49a"
NINTH_RELEASE = "a0ba2f35"
TENTH_RELEASE = "ee3a6388"
RELEASES = (
    FIRST_RELEASE,
    SECOND_RELEASE,
    THIRD_RELEASE,
    FOURTH_RELEASE,
    FIFTH_RELEASE,
    SIXTH_RELEASE,
    SEVENTH_RELEASE,
    EIGHTH_RELEASE,
    NINTH_RELEASE,
    TENTH_RELEASE,
)
# CI always samples the last one, so that must be a release whose code differs from this checkout's.
RELEASE_FIXTURES = [
    "release",
    "second_release",
    "third_release",
    "fourth_release",
    "fifth_release",
    "sixth_release",
    "seventh_release",
    "eighth_release",
    "ninth_release",
    "tenth_release",
]
CHECKOUT = Path(__file__).resolve().parents[2]
TREES = CHECKOUT / ".pytest_tmp" / "releases"


def release_tree(commit: str) -> Path:
    """Return a folder with a release's files. Without history, the test fails if `CI` is set and skips otherwise.

    All workers and runs share the folder, so that Python compiles each release once. Tests must not edit its files.
    """
    tree = TREES / commit
    if tree.exists():
        return tree

    stop = pytest.fail if os.environ.get("CI") else pytest.skip
    if shutil.which("git") is None:
        stop("git is not installed")

    TREES.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=TREES) as folder:
        archive = Path(folder) / "release.zip"
        unpacked = Path(folder) / "tree"
        if subprocess.run(["git", "archive", "-o", archive, commit], cwd=CHECKOUT, check=False).returncode:
            stop(f"commit {commit} is not in this checkout's history; run `git fetch --unshallow`")
        shutil.unpack_archive(archive, unpacked)
        with suppress(OSError):  # Another worker was first.
            unpacked.rename(tree)

    assert tree.exists()
    return tree


def python_path(tree: Path) -> str:
    """Return a PYTHONPATH that imports the SDK and the coordinator from `tree`."""
    return os.pathsep.join(str(tree / part) for part in ("sdk", "coordinator", "participants"))


async def migrate(url, path):
    """Run `amends migrate` from a PYTHONPATH, or from this checkout if it is empty."""
    environment = {"AMENDS_LEDGER_URL": url, "PYTHONPATH": path}
    await asyncio.to_thread(subprocess.check_call, [sys.executable, "-m", "amends.cli", "migrate"], env=environment)
