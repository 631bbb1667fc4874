"""Smoke test of the benchmark of schedules."""

import pytest

from benchmarks.bench_schedule import measure_customers, measure_for_each
from benchmarks.testbed import has_postgres

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not has_postgres(), reason="PostgreSQL is not installed"),
]


async def test_idle_node_reads_no_customers_and_each_due_one_runs_once():
    figures = await measure_customers([1_000, 10_000], due_count=150, idle_s=3)

    assert 0 < figures["idle_rows_read_per_s_10000"] < 100
    assert figures["due_keys_run_once"] == 150
    assert figures["due_started_before_kill"] >= 50


async def test_each_key_of_for_each_runs_once():
    figures = await measure_for_each(150)

    assert figures["for_each_keys_run_once"] == 150
    assert figures["for_each_started_before_kill"] >= 50
