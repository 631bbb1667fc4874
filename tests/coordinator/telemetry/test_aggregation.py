"""Locally aggregated metrics equal those that the OpenTelemetry SDK aggregates."""

import io
import math
import random
from dataclasses import replace

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import ConsoleMetricExporter, PeriodicExportingMetricReader

from amends_coordinator.telemetry import aggregation

pytestmark = pytest.mark.unit

BOUNDS = (1, 5, 10)


def collect_twice(*, locally):
    local = aggregation.LocalAggregates()
    numbers = random.Random(1)
    points = []
    exported = []
    exporter = ConsoleMetricExporter(io.StringIO(), formatter=lambda data: exported.append(data) or "")
    reader = PeriodicExportingMetricReader(local.exporter(exporter) if locally else exporter, math.inf)
    meter = MeterProvider([reader], shutdown_on_exit=False).get_meter("test")
    add = meter.create_counter("counter").add
    record = meter.create_histogram("histogram", explicit_bucket_boundaries_advisory=BOUNDS).record
    if locally:
        add = local.wrap("counter", add)
        record = local.wrap("histogram", record, BOUNDS)
    for _ in range(2):
        for _ in range(200):
            labels = numbers.choice([{}, {"a": "1", "b": "2"}, {"b": "2", "a": "1"}, {"a": "2"}])
            add(1, labels)
            record(numbers.randrange(13), labels)
        reader.collect()
        for metric in exported.pop().resource_metrics[0].scope_metrics[0].metrics:
            points += [replace(point, start_time_unix_nano=0, time_unix_nano=0) for point in metric.data.data_points]
    return points


@pytest.mark.parametrize("limit", [1, 100])
def test_points_equal_the_sdks(monkeypatch, limit):
    monkeypatch.setattr(aggregation, "SERIES_LIMIT", limit)
    assert collect_twice(locally=True) == collect_twice(locally=False)


@pytest.mark.parametrize(("temporality", "reaching_sdk"), [("CUMULATIVE", [0]), ("delta", [0, 1, 2])])
def test_only_cumulative_metrics_bypass_the_sdk(monkeypatch, temporality, reaching_sdk):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE", temporality)
    seen = []
    record = aggregation.LocalAggregates().wrap("counter", lambda value, _: seen.append(value))
    for value in range(3):
        record(value, {})
    assert seen == reaching_sdk
