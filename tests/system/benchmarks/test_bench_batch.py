"""Smoke test of the benchmark of a batch, which itself compares the counts with the service's rows."""

import pytest

from benchmarks.bench_batch import run
from benchmarks.testbed import has_postgres


@pytest.mark.exhaustive
@pytest.mark.skipif(not has_postgres(), reason="needs PostgreSQL")
async def test_a_batch_survives_a_kill_and_is_cancelled_halfway():
    figures = await run(300)

    assert figures["committed"] >= 150
    assert figures["aborted"] > 0
    assert figures["committed"] + figures["aborted"] + figures["declined"] == 300
