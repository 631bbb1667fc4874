"""Smoke test of the benchmark of the relay on Kafka."""

import pytest

from benchmarks.bench_kafka import measure
from benchmarks.failing_keys import measure_failing_keys
from tests.support.kafka.broker import NOT_TESTED, is_installed


@pytest.mark.exhaustive
@pytest.mark.skipif(not is_installed(), reason=NOT_TESTED)
async def test_client_and_relay_each_get_a_rate():
    figures = await measure(200, keys_at_once=100)

    assert figures["client_events_per_s"] > 0
    assert figures["relay_alone_events_per_s_sqlite"] > 0
    assert figures["relay_kafka_events_per_s_sqlite"] > 0


@pytest.mark.slow
async def test_relay_gets_a_rate_beside_failing_keys(tmp_path):
    figures = await measure_failing_keys({"sqlite": f"sqlite:///{tmp_path}/outbox.db"}, sizes=(200,))

    assert figures["sqlite_200_rows_few_failing_events_per_s"] > 0
    assert figures["sqlite_200_rows_most_failing_events_per_s"] > 0
