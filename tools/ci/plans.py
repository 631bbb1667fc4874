"""Divides the jobs into parts and turns, and fills the default run up to its budget."""

from bisect import bisect_left
from functools import cache

from tools.ci.jobs import BUDGET, Job, estimate_s, install_seconds, programs_of, rotating_jobs, stage_jobs


def everything() -> list[Job]:
    """Return every job, except the stages that run only by name."""
    return [*stage_jobs("always"), *rotating_jobs()]


@cache
def parts(count: int) -> list[list[Job]]:
    """Divide everything."""
    return _divide(everything(), count)


@cache
def turns() -> list[list[Job]]:
    """Divide what not every run has."""
    return _divide(list(rotating_jobs()), BUDGET["turns"])


def default_run(turn: int, wanted: list[Job]) -> list[Job]:
    """Return the stages that always run, the jobs of a turn (from 1), and each wanted job that still fits."""
    jobs = [*stage_jobs("always"), *turns()[turn - 1]]
    chosen = set(jobs)
    programs = programs_of(jobs)
    left_s = BUDGET["run_s"] - estimate_s(jobs)

    for job in wanted:
        needed_s = _added_seconds(job, programs)
        if job not in chosen and needed_s <= left_s:
            jobs.append(job)
            programs |= job.programs
            left_s -= needed_s
    return jobs


def _divide(jobs: list[Job], count: int) -> list[list[Job]]:
    """Cut the jobs into shares, so that the longest is as short as it can be.

    The jobs keep their order. So a new test moves few others to another share, and neighbours share their programs.
    """
    limits_s = range(int(estimate_s(jobs)) + 1)
    limit_s = bisect_left(limits_s, True, key=lambda limit_s: len(_cut(jobs, limit_s)) <= count)

    shares = _cut(jobs, limit_s)
    return shares + [[] for _ in range(count - len(shares))]


def _cut(jobs: list[Job], limit_s: float) -> list[list[Job]]:
    """Begin a new share whenever a job, with the installation of its programs, would exceed the limit."""
    shares = list[list[Job]]()
    programs = set[str]()
    left_s = -1.0
    for job in jobs:
        if _added_seconds(job, programs) > left_s:
            shares.append([])
            programs = set[str]()
            left_s = limit_s

        shares[-1].append(job)
        left_s -= _added_seconds(job, programs)
        programs |= job.programs
    return shares


def _added_seconds(job: Job, installed: set[str]) -> float:
    return job.seconds + install_seconds(job.programs - installed)
