"""The harness of the limits benchmark, on small cases."""

from __future__ import annotations

import re
from dataclasses import replace

from benchmarks import bench_limits
from benchmarks.limits.harness import Result, run_case


def case_named(name):
    (case,) = [case for case in bench_limits.all_cases() if case.name == name]
    return replace(case, rounds=1, repeats=1)


async def test_a_case_runs_at_both_sizes_and_past_its_limit(capsys):
    await bench_limits.measure([case_named("payload")])
    lines = capsys.readouterr().out.splitlines()
    assert re.fullmatch(r"bench_limits: cases=1 failed=0 worst_growth=\d+\.\d\d", lines[-1]), lines
    assert re.search(r"run +growth .* at 102, .* at 1,024", lines[1])
    assert "past the limit" in lines[-2]


async def test_a_coordinator_above_the_memory_cap_fails_its_case():
    result = await run_case(case_named("payload"), cap_bytes=32 << 20)
    assert "killed at the memory cap of 32 MiB" in result.failure
    assert result.peak_bytes > 32 << 20


def test_growth_compares_the_cost_per_unit():
    assert Result(cpu_s={"run": {100: 2.0, 1_000: 5.0}, "unfinished": {100: 1.0}}).growth() == {"run": 2.5}
