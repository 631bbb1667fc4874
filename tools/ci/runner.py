"""Installs what some jobs need, runs them, and prints the time of each stage."""

import os
import subprocess
import time

from tools.ci.durations import CHECKOUT
from tools.ci.jobs import SETTINGS, Job, programs_of

SELECTION = "build/ci/modules.txt"
WORKERS = 4
"""Many slow tests wait for a process or a timer, so there are more workers than cores."""


def run(jobs: list[Job], turn: int) -> bool:
    """Return whether every job has passed. Only a failed installation stops the later stages."""
    programs = sorted(programs_of(jobs))
    (CHECKOUT / SELECTION).parent.mkdir(parents=True, exist_ok=True)
    (CHECKOUT / SELECTION).write_text(selection_of(jobs), "utf-8")
    scripts = _scripts_of(jobs)
    stages = _Stages(turn)

    # The installer takes the second core while pip fills .venv. Ctrl-C must not reach it, and interrupt apt.
    with subprocess.Popen([CHECKOUT / ".ci" / "install", *programs], process_group=0) as installer:
        if "demo" in scripts:
            stages.run("demo", scripts.pop("demo"))
        stages.run("install", "make .venv/.ready")
    if installer.returncode or "install" in stages.failed:
        print("ci: the installation failed")
        return False

    targets = [SETTINGS["programs"][program].get("make", "") for program in programs]
    stages.run("prepare", f"make -j3 vendor-libraries {' '.join(targets)}")
    for name, script in scripts.items():
        stages.run(name, script)

    print("ci: seconds", *(f"{name}={seconds:.0f}" for name, seconds in stages.seconds.items()))
    print(f"ci: failed in {', '.join(stages.failed)}" if stages.failed else "ci: passed", stages.elapsed())
    return not stages.failed


def selection_of(jobs: list[Job]) -> str:
    """Return the text for pytest's `--modules-from`."""
    return "".join(f"{job.name} {job.tier}\n" for job in sorted(jobs) if job.tier)


def _scripts_of(jobs: list[Job]) -> dict[str, str]:
    names = {job.name for job in jobs}
    scripts = {name: stage["run"] for name, stage in SETTINGS["stages"].items() if name in names}
    if any(job.tier for job in jobs):
        scripts["tests"] = f"make test-all WORKERS={WORKERS} ARGS='--modules-from={SELECTION} --durations=10'"
    return scripts


class _Stages:
    def __init__(self, turn: int) -> None:
        self.seconds = dict[str, float]()
        self.failed = list[str]()
        self._environment = os.environ | {"TURN": str(turn)}
        self._begin = time.monotonic()

    def run(self, name: str, script: str) -> None:
        print(f"ci: stage={name}", self.elapsed())
        begin = time.monotonic()
        if subprocess.call(["bash", "-euc", script], cwd=CHECKOUT, env=self._environment):  # noqa: S607 - as in .ci/run
            self.failed.append(name)
        self.seconds[name] = time.monotonic() - begin

    def elapsed(self) -> str:
        return f"elapsed_s={time.monotonic() - self._begin:.0f}"
