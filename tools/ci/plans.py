"""Divides the jobs into parts and turns, and fills the default run up to its budget."""

from collections import defaultdict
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
        needed_s = job.seconds + install_seconds(job.programs - programs)
        if job not in chosen and needed_s <= left_s:
            jobs.append(job)
            programs |= job.programs
            left_s -= needed_s
    return jobs


def _divide(jobs: list[Job], count: int) -> list[list[Job]]:
    """Give each stage or module, from the longest to the shortest, to the share that then takes the least time.

    That time includes the installation, so the modules that need one program tend to end up together.
    """
    by_name = defaultdict[str, list[Job]](list)
    for job in jobs:
        by_name[job.name].append(job)

    shares = [list[Job]() for _ in range(count)]
    seconds = [0.0] * count
    programs = [set[str]() for _ in range(count)]
    for group in sorted(by_name.values(), key=estimate_s, reverse=True):
        needed = programs_of(group)
        ready_s = [seconds[index] + install_seconds(needed - programs[index]) for index in range(count)]
        best = ready_s.index(min(ready_s))

        shares[best] += group
        seconds[best] = ready_s[best] + sum(job.seconds for job in group)
        programs[best] |= needed
    return shares
