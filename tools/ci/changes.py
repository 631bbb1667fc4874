"""Finds the suites that cover the latest changes, and puts the most useful ones first."""

import re
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from tools.ci.durations import CHECKOUT
from tools.ci.imports import files_used_by, source_of
from tools.ci.jobs import SETTINGS, Job, rotating_jobs

RECENT_COMMITS = 30
NAMES_FOR_ALL = "tests/support/docs/pages.py"
"""Every test of a page imports this module, but few use the pages that it names."""

EXHAUSTIVE_WEIGHT = 3
"""An exhaustive test mostly repeats a slow one, so it ranks as if it took this many times as long."""


def git(*arguments: str) -> list[str]:
    """Return the lines that git prints."""
    return subprocess.check_output(["git", *arguments], cwd=CHECKOUT, text=True).splitlines()  # noqa: S607 - on the path


def changed_paths() -> dict[str, int]:
    """Return how many commits ago each path was last changed. That is 1 for the latest, and for what is uncommitted."""
    uncommitted = git("diff", "--name-only", "HEAD") + git("ls-files", "--others", "--exclude-standard")
    ages = dict.fromkeys(uncommitted, 1)

    age = 0
    for line in git("log", f"-{RECENT_COMMITS}", "--no-merges", "--name-only", "--format=tformat:/"):
        if line == "/":
            age += 1
        elif line:
            ages.setdefault(line, age)
    return ages


def ranked_jobs(ages: dict[str, int]) -> list[Job]:
    """Return the jobs that cover these changes. Those of a small suite and a recent change come first.

    So the one module that runs an edited guide comes before the hundred that import an edited helper.
    """
    ranks = dict[Job, float]()
    for path, age in ages.items():
        for suite in _suites_of(path):
            size_s = sum(job.seconds for job in suite if job.tier != "exhaustive")
            for job in (job for job in suite if job.has_tests or job.name == path):
                weight = EXHAUSTIVE_WEIGHT if job.tier == "exhaustive" else 1
                rank = (size_s + job.seconds) * weight * age**2
                ranks[job] = min(rank, ranks.get(job, rank))
    return sorted(ranks, key=lambda job: (ranks[job], job))


def _suites_of(path: str) -> Iterator[list[Job]]:
    tests = [job for job in rotating_jobs() if job.tier]
    if path.endswith(".py"):
        yield [job for job in tests if path in files_used_by(job.name)]
    elif Path(path).name != "README.md":  # Many folders have one, so each has its entry under `suites`.
        yield [job for job in tests if Path(path).name in _file_names_in(job.name)]

    for folder, prefixes in SETTINGS["suites"].items():
        if path.startswith(folder):
            yield from ([job for job in rotating_jobs() if job.name.startswith(prefix)] for prefix in prefixes)


@cache
def _file_names_in(module: str) -> set[str]:
    """Return the names, such as `http.md`, that a test module or one of its helpers mentions."""
    helpers = (path for path in files_used_by(module) if path.startswith("tests/") and path != NAMES_FOR_ALL)
    return {name for path in helpers for name in _quoted_names(path)}


@cache
def _quoted_names(path: str) -> list[str]:
    return re.findall(r"""([\w.-]+\.\w+)["']""", source_of(path))
