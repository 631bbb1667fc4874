"""A pytest plugin for `--record-durations`, which stores each module's processor time in `.ci/durations.tsv`.

Unlike elapsed time, processor time depends little on what else the machine runs.
"""

from collections import defaultdict
from contextlib import suppress

import pytest
lazy import psutil

from tests.support.tiers import tier_of
from tools.ci import durations


def pytest_addoption(parser):
    parser.addoption("--record-durations", action="store_true", help="store each module's time in .ci/durations.tsv")


def pytest_configure(config):
    if not config.getoption("record_durations"):
        return
    if config.option.keyword or config.option.markexpr or any("::" in argument for argument in config.args):
        raise pytest.UsageError("--record-durations needs whole modules, so it takes no -k, -m or test id")
    config.pluginmanager.register(Recorder())


class Recorder:
    """Each worker measures its own tests, and their reports carry the times to the main process."""

    def __init__(self):
        self.counted_s = 0.0
        self.measured = defaultdict(float)
        self.has_run = set()

    def pytest_collection_finish(self):
        self.counted_s = cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item, nextitem):
        try:
            return (yield)
        finally:
            if nextitem is None or job_of(nextitem) != job_of(item):
                now_s = cpu_seconds()
                item.user_properties.append(("job_cpu_s", [*job_of(item), max(now_s - self.counted_s, 0)]))
                self.counted_s = now_s

    def pytest_runtest_logreport(self, report):
        if report.when == "call" and not report.skipped:
            self.has_run.add(report.fspath)
        if measurement := dict(report.user_properties).get("job_cpu_s"):
            module, tier, cpu_s = measurement
            self.measured[module, tier] += cpu_s

    def pytest_sessionfinish(self, session):
        if not hasattr(session.config, "workerinput"):
            # A module that has only skipped, as for want of Go, keeps its time.
            kept = set(durations.read()) - self.has_run
            durations.record({job: cpu_s for job, cpu_s in self.measured.items() if job[0] not in kept})


def job_of(item):
    return item.nodeid.partition("::")[0], tier_of(item)


def cpu_seconds():
    """Return the processor time of this process and all its descendants, whether they still run or not."""
    worker = psutil.Process()
    total_s = 0.0
    for process in (worker, *worker.children(recursive=True)):
        with suppress(psutil.Error):
            times = process.cpu_times()
            total_s += times.user + times.system + times.children_user + times.children_system
    return total_s
