"""Smoke test of the benchmark of long steps."""

import pytest

from benchmarks.bench_reports import Case, measure
from benchmarks.testbed import has_postgres


@pytest.mark.exhaustive
@pytest.mark.skipif(not has_postgres(), reason="PostgreSQL is not installed")
async def test_frequent_reports_share_their_writes():
    figures = await measure(Case(steps=3, reports_per_s=1_000), settle_s=0, seconds=4)

    assert 0 < figures["writes_per_s"] < figures["reports_per_s"] / 100
    assert figures["steps_started"] == 3
    assert figures["interruptions"] == 0
