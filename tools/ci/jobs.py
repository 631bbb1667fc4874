"""Lists the stages and the test modules as jobs, and estimates how long some of them take together."""

import tomllib
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache

from tools.ci import durations
from tools.ci.durations import CHECKOUT, Duration
from tools.ci.imports import all_modules, files_used_by

SETTINGS = tomllib.loads((CHECKOUT / ".ci" / "stages.toml").read_text("utf-8"))
BUDGET: dict[str, int] = SETTINGS["budget"]

CORES = 2

IMPORT_S = 0.1
"""What a job costs even if it has no test, because each worker imports its module."""

UNRECORDED = Duration(1, {"fast": 0.1, "slow": 1.0, "exhaustive": 0.0})
"""The guess for a new module. A static test asks for its real duration."""


@dataclass(frozen=True, order=True)
class Job:
    """A stage, or the tests of one tier of a module."""

    name: str
    tier: str
    """It is empty for a stage."""
    seconds: float
    programs: frozenset[str]

    @property
    def has_tests(self) -> bool:
        """Whether any time is recorded for it."""
        return self.seconds > IMPORT_S


@cache
def stage_job(name: str) -> Job:
    """Return the job of a stage."""
    stage = SETTINGS["stages"][name]
    seconds = stage.get("seconds", 0)
    if name == "fast":
        seconds += sum(_seconds_of(module, "fast") for module in all_modules())
    return Job(name, "", seconds, frozenset(stage.get("needs", ())))


def stage_jobs(when: str) -> list[Job]:
    """Return the stages that run "always", "in turn" or "by name"."""
    return [stage_job(name) for name, stage in SETTINGS["stages"].items() if stage["when"] == when]


@cache
def rotating_jobs() -> tuple[Job, ...]:
    """Return the jobs that not every run has.

    A module has both of its jobs even if one has no recorded time, because it may have gained a test in that tier.
    """
    covered = tuple(path for stage in SETTINGS["stages"].values() for path in stage.get("covers", ()))
    modules = [module for module in all_modules() if not module.startswith(covered)]
    tests = (_module_job(module, tier) for module in modules for tier in ("slow", "exhaustive"))
    return (*stage_jobs("in turn"), *tests)


def programs_of(jobs: Iterable[Job]) -> set[str]:
    """Return the large programs that these jobs need."""
    return {program for job in jobs for program in job.programs}


def install_seconds(programs: Iterable[str]) -> float:
    """Return the time that these programs add to the installation."""
    return float(sum(SETTINGS["programs"][program].get("seconds", 0) for program in programs))


def estimate_s(jobs: list[Job]) -> float:
    """Return the time of a run with these jobs, including its installation."""
    return BUDGET["install_s"] + install_seconds(programs_of(jobs)) + sum(job.seconds for job in jobs)


def _module_job(module: str, tier: str) -> Job:
    used = files_used_by(module)
    programs = frozenset(name for name, program in SETTINGS["programs"].items() if used & {*program.get("modules", ())})
    return Job(module, tier, IMPORT_S + _seconds_of(module, tier), programs)


def _seconds_of(module: str, tier: str) -> float:
    """A test that was added after the measurement counts as an average one of its module."""
    recorded = _recorded().get(module, UNRECORDED)
    growth = durations.count_functions(module) / recorded.function_count
    return recorded.cpu_s[tier] * growth / CORES


_recorded = cache(durations.read)
