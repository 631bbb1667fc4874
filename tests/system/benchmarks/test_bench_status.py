"""Smoke test of the benchmark of status polls."""

import pytest

from benchmarks.bench_status import measure


@pytest.mark.exhaustive
async def test_status_costs_less_than_the_whole_of_a_long_saga():
    figures = await measure("sqlite", {"long": (200, 0)}, poll_count=100)

    assert 0 < figures["status_ms_sqlite_long"] < figures["get_ms_sqlite_long"]
