"""Extracts a release from git history, so that tests can run its code."""

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

FIRST_RELEASE = "3eac61c"
SECOND_RELEASE = "bc7ef4f"
THIRD_RELEASE = "d712eba2"
CHECKOUT = Path(__file__).resolve().parents[2]


def extract_release(folder: Path, commit: str = FIRST_RELEASE) -> Path:
    """Write a release's files to `folder`. Without history, the test fails if `CI` is set and skips otherwise."""
    stop = pytest.fail if os.environ.get("CI") else pytest.skip
    if shutil.which("git") is None:
        stop("git is not installed")
    archive = folder / "release.zip"
    if subprocess.run(["git", "archive", "-o", archive, commit], cwd=CHECKOUT, check=False).returncode:
        stop(f"commit {commit} is not in this checkout's history; run `git fetch --unshallow`")
    shutil.unpack_archive(archive, folder)
    return folder


def python_path(tree: Path) -> str:
    """Return a PYTHONPATH that imports the SDK and the coordinator from `tree`."""
    return os.pathsep.join(str(tree / part) for part in ("sdk", "coordinator", "participants"))


async def migrate(url, path):
    """Run `amends migrate` from a PYTHONPATH, or from this checkout if it is empty."""
    environment = {"AMENDS_LEDGER_URL": url, "PYTHONPATH": path}
    await asyncio.to_thread(subprocess.check_call, [sys.executable, "-m", "amends.cli", "migrate"], env=environment)
