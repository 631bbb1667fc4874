"""Exports to a real Jaeger. One instance runs deploy/collector.yaml and forwards to a second one that stores traces."""

import asyncio
import json
import os
import shutil
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from statistics import mean
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from amends.v1 import operator_service_pb2, operator_service_pb2_grpc
from amends.v1.saga_pb2 import Saga
from tests.coordinator.telemetry.evaluation import as_series, evaluate
from tests.coordinator.telemetry.queries import DEPLOY
from tests.coordinator.telemetry.scenario import NO, run
from tests.coordinator.telemetry.scrape import Samples, scrape
from tests.support.docs.pages import DOCS, blocks
from tests.support.processes import free_port, spawn_async
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.raw import Reply, Seen, raw_steps
from tests.support.waiting import eventually, pause
from tools.demos.shop.jaeger import PROGRAM, QUIET, STORE

pytestmark = [pytest.mark.telemetry, pytest.mark.exhaustive]

DEFINITION = "scenario-a-b"
NOT_TESTED = "Jaeger is missing: run `make jaeger`, put it on PATH, or set AMENDS_JAEGER"


@asynccontextmanager
async def jaeger(folder: Path, name: str, configuration: str) -> AsyncGenerator[None]:
    program = os.environ.get("AMENDS_JAEGER") or shutil.which(PROGRAM) or shutil.which("jaeger")
    if program is None:
        pytest.skip(NOT_TESTED)
    file = folder / f"{name}.yaml"
    log = folder / f"{name}.log"
    file.write_text(configuration)
    with log.open("wb") as output:
        async with spawn_async(program, "--config", str(file), *QUIET, stdout=output, stderr=output) as process:
            await eventually(
                lambda: b"Everything is ready" in log.read_bytes() or process.returncode is not None,
                what=f"{name} runs",
                bound_s=60,
            )
            assert process.returncode is None, log.read_text()
            yield


async def trace_at(port: int, trace_id: str, *, span_count: int) -> list[dict[str, Any]]:

    def ask() -> list[dict[str, Any]]:
        try:
            with urlopen(f"http://127.0.0.1:{port}/api/traces/{trace_id}", timeout=10) as answer:
                return [span for trace in json.load(answer)["data"] for span in trace["spans"]]
        except HTTPError as error:  # it doesn't know the trace yet
            error.close()
            return []

    while len(spans := await asyncio.to_thread(ask)) < span_count:
        await pause()
    return spans


def ids_sent(seen: Seen) -> tuple[str, str]:
    _, trace_id, span_id, _ = seen.metadata["traceparent"].split("-")
    return trace_id, span_id


@asynccontextmanager
async def backend(folder: Path) -> AsyncGenerator[dict[str, int]]:
    """Run the collector and the store, and yield their ports."""
    ports = {name: free_port() for name in ("otlp", "query", "query_grpc", "collector", "collector_http", "metrics")}
    forwarding = (DEPLOY / "collector.yaml").read_text("utf-8").replace("flush_interval: 15s", "flush_interval: 200ms")
    shipped = {"0.0.0.0:4317": "collector", "0.0.0.0:4318": "collector_http", "0.0.0.0:8889": "metrics"}
    for address, name in (shipped | {"jaeger:4317": "otlp"}).items():
        forwarding = forwarding.replace(address, f"127.0.0.1:{ports[name]}")
    async with jaeger(folder, "store", STORE.format(**ports)), jaeger(folder, "collector", forwarding):
        yield ports


def exporting(ports: dict[str, int], **more: object) -> dict[str, object]:
    return {"otlp_endpoint": f"http://127.0.0.1:{ports['collector']}", "metrics_interval_s": 0.2, **more}


async def test_jaeger_stores_the_spans_sent_to_participants(tmp_path: Path) -> None:
    own_port = free_port()
    async with (
        backend(tmp_path) as ports,
        in_process_coordinator(tmp_path, **exporting(ports, prometheus_port=own_port)) as coordinator,
        raw_steps({"b": [NO]}) as participant,
    ):
        await coordinator.announce("steps", participant.address)
        await run(coordinator, "order-1043")
        (trace_id,) = {ids_sent(seen)[0] for seen in participant.seen}
        spans = await trace_at(ports["query"], trace_id, span_count=2 + len(participant.seen))
        (root,) = (span for span in spans if not span["references"])
        (rollback,) = (span for span in spans if span["operationName"].startswith("rollback"))
        below = [span for span in spans if span not in (root, rollback)]
        assert root["operationName"] == "saga scenario-a-b"
        assert {(span["traceID"], span["spanID"]) for span in below} == {ids_sent(seen) for seen in participant.seen}
        assert {span["references"][0]["spanID"] for span in below} == {root["spanID"], rollback["spanID"]}
        sides = {(tag(span, "amends.step"), tag(span, "amends.direction")) for span in below}
        assert sides == {("a", "action"), ("b", "action"), ("a", "compensation")}
        assert tag(root, "amends.saga.state") == "COMPENSATED"

        # Alerts and dashboards must work on the collector's page as they do on the coordinator's own.
        wanted = {name for name, _ in await scrape(own_port) if name.startswith("amends_")}
        assert "amends_saga_ended_total" in wanted
        async with asyncio.timeout(60):
            while wanted - {name for name, _ in await scrape(ports["metrics"])}:
                await pause()


def outcomes(page: Samples, series: str, definition: str, outcome: str) -> Counter[tuple[str, str]]:
    counts = Counter[tuple[str, str]]()
    for (name, pairs), value in page.items():
        if name == series:
            counts[dict(pairs)[definition], dict(pairs)[outcome].lower()] += int(value)
    return counts


async def test_span_metrics_agree_with_the_ended_sagas_and_their_rollbacks(tmp_path: Path) -> None:
    """Commits, a rollback, a failed repair, a clean restart and a successful repair."""

    async def repair(letter: str) -> None:
        request = operator_service_pb2.RetryDeadLetterRequest(dead_letter_id=f"stuck/a/{letter}", reason="fixed")
        await operator_service_pb2_grpc.OperatorServiceStub(coordinator.channel).RetryDeadLetter(request)
        await run(coordinator, "stuck")

    expected = {"committed": 2, "compensated": 2, "compensation_failed": 2}
    async with backend(tmp_path) as ports, raw_steps() as participant:
        async with in_process_coordinator(tmp_path, **exporting(ports, node_name="first")) as coordinator:
            await coordinator.announce("steps", participant.address)
            await run(coordinator, "committed")
            participant.plan["b/action"] = [NO]
            await run(coordinator, "compensated")
            participant.plan["a/compensation"] = [NO]
            await run(coordinator, "stuck")
            await repair("compensation/1")

        async with in_process_coordinator(tmp_path, **exporting(ports, node_name="second")) as coordinator:
            await coordinator.announce("steps", participant.address)
            participant.plan = {"a/compensation": [Reply()]}
            await repair("compensation/2")
            await run(coordinator, "last")  # a repeated span would be counted before this one
            compensated = [await coordinator.client.get(saga_id) for saga_id in ("compensated", "stuck")]

        counted = spanned = Counter[tuple[str, str]]()
        async with asyncio.timeout(60):
            while any(
                min(counted[DEFINITION, name], spanned[DEFINITION, name]) < count for name, count in expected.items()
            ):
                await pause()
                page = await scrape(ports["metrics"])
                counted = outcomes(page, "amends_saga_ended_total", "definition", "outcome")
                spanned = outcomes(page, "amends_spans_calls_total", "amends_saga_definition", "amends_saga_state")

        assert spanned == counted == Counter({(DEFINITION, name): count for name, count in expected.items()})
        async with asyncio.timeout(60):
            while total(page, "amends_rollbacks_duration_seconds_count") < len(compensated):
                await pause()
                page = await scrape(ports["metrics"])
        stored = [await trace_at(ports["query"], each, span_count=0) for each, _ in map(ids_sent, participant.seen)]
        assert all(len({span["spanID"] for span in spans}) == len(spans) for spans in stored)

    if shutil.which("promtool"):
        for query in blocks(DOCS / "guides" / "tracing.md", "promql"):
            report = await evaluate(tmp_path, as_series(page, "0+{:f}x40"), [f"{query} > 0"])
            assert f'amends_saga_definition="{DEFINITION}"' in report, query
        await assert_rollback_query_gives_the_mean(tmp_path, page, compensated)


async def assert_rollback_query_gives_the_mean(folder: Path, page: Samples, compensated: list[Saga]) -> None:
    *_, rollback_query = blocks(DOCS / "guides" / "tracing.md", "promql")
    durations = [saga.end_time.ToDatetime() - saga.failure.failure_time.ToDatetime() for saga in compensated]
    mean_s = mean(duration.total_seconds() for duration in durations)
    report = await evaluate(folder, as_series(page, "0+{:f}x40"), [f"abs(({rollback_query}) - {mean_s}) < 1e-5"])
    assert f'amends_saga_definition="{DEFINITION}"' in report


def total(page: Samples, series: str) -> float:
    return sum(value for (name, _), value in page.items() if name == series)


def tag(span: dict[str, Any], key: str) -> Any:
    return next(each["value"] for each in span["tags"] if each["key"] == key)
