"""Builds a patched copy of the previous release that has no SDK and no coordinator, and runs its tests."""

import os
import shutil
import subprocess
import sys
import xml.etree.ElementTree as ET
from pathlib import Path

from tests.support.release import CHECKOUT, PREVIOUS_RELEASE
from tests.verification.documented_programs import selection, upgrade_steps

HERE = Path(__file__).parent
PACKAGES = ("sdk", "coordinator")
CACHES = (".tools", ".node")
"""The folders with Kafka, grpcurl and the npm packages, which the copy shares with the checkout."""


class CheckError(Exception):
    """The programs could not be checked."""


def git(folder, *arguments):
    result = subprocess.run(["git", *arguments], cwd=folder, capture_output=True, check=False)
    if result.returncode:
        raise CheckError(f"git {arguments[0]} failed: {result.stderr.decode().strip()}")
    return result.stdout


def unpack(folder):
    """Fill an empty folder with the release. It becomes a repository, in which `git diff` shows the upgrade steps."""
    archive = git(CHECKOUT, "archive", PREVIOUS_RELEASE, ".", *(f":(exclude){name}" for name in PACKAGES))
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    shutil.copy(HERE / "wording.py", folder / "tests/support/docs")

    git(folder, "init", "--quiet")
    git(folder, "apply", "--unidiff-zero", HERE / "harness.patch")
    git(folder, "add", "--all")

    for name in CACHES:
        if (CHECKOUT / name).exists():
            (folder / name).symlink_to(CHECKOUT / name)


def apply_upgrade_steps(folder, patch, changelog):
    """Apply a patch to the examples, or raise `CheckError` if it does more than follow the changelog."""
    problems = list(upgrade_steps.hunk_problems(patch.read_text("utf-8"), changelog))

    git(folder, "apply", "--allow-empty", "--recount", patch)
    for line in git(folder, "apply", "--allow-empty", "--recount", "--numstat", patch).decode().splitlines():
        path = line.split("\t")[-1]
        if git(folder, "ls-files", path) and (folder / path).exists():
            before = git(folder, "show", f":{path}").decode()
            problems += upgrade_steps.file_problems(path, before, (folder / path).read_text("utf-8"))
        else:
            problems.append(f"an upgrade step may not add, move or delete a file: {path}")

    if problems:
        raise CheckError("\n".join(problems))


def run_tests(folder, arguments, code=CHECKOUT):
    """Run the release's tests on the SDK and the coordinator in `code`, and return the exit status."""
    # The programs inherit this path, which comes before today's installed examples.
    path = [*(code / name for name in PACKAGES), folder / "participants", folder / "tests/protos"]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, path))}
    report = folder / "report.xml"
    report.unlink(missing_ok=True)

    options = ["-o", f"testpaths={selection.TESTS}", f"--junitxml={report}", *selection.left_out_options()]
    status = subprocess.call([sys.executable, "-m", "pytest", *options, *arguments], cwd=folder, env=environment)

    if status == 0 and not passed_count(report):
        raise CheckError("no program ran")
    return status


def passed_count(report):
    if not report.exists():
        return 0
    cases = ET.parse(report).iter("testcase")  # noqa: S314 - pytest has just written it
    return sum(case.find("skipped") is None for case in cases)
