"""An embedded coordinator's spans go to the tracer provider of its application."""

import os
import sys
from contextlib import asynccontextmanager
from datetime import timedelta
from types import SimpleNamespace

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import SpanLimits, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ALWAYS_ON, ParentBased, StaticSampler

import amends
from tests.support.processes import spawn_async
from tests.support.telemetry.receiver import http_endpoint, receiver
from tests.support.waiting import eventually

pytestmark = pytest.mark.telemetry

SAGA_SPANS = {"saga buy", "run buy", "hold", "pay", "rollback after pay: CARD_DECLINED", "undo hold"}

shop = amends.Service("traced.Shop", barrier=False)


@shop.step
async def hold() -> None: ...


@hold.compensate
async def release() -> None: ...


@shop.step
async def pay() -> None:
    raise amends.Rejected("the card is declined", reason="CARD_DECLINED")


@shop.saga(timeout=timedelta(minutes=1))
async def buy(saga: amends.RunningSaga) -> None:
    await saga.call(hold())
    await saga.pivot(pay())


def serve_one_request(url):
    """Run in a process of its own, in which FastAPI sets the global provider from the OTEL_* variables."""
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    @asynccontextmanager
    async def lifespan(app):
        async with amends.embedded(url, services=[shop], name="shop") as app.state.sagas:
            yield

    app = FastAPI(lifespan=lifespan, telemetry={"auto_configure": True, "metrics": False, "logs": False})

    @app.post("/orders")
    async def order() -> None:
        await app.state.sagas.run(buy(), saga_id="s")

    with TestClient(app) as browser:
        browser.post("/orders").raise_for_status()


@pytest.fixture
def set_provider(monkeypatch):
    """Stands in for `trace.set_tracer_provider`, which works once in a process. It returns the provider's exporter."""

    def set_global(**options):
        exporter = InMemorySpanExporter()
        provider = TracerProvider(shutdown_on_exit=False, **options)
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
        return exporter

    return set_global


def names_in(exporter):
    return {span.name for span in exporter.get_finished_spans()}


@pytest.mark.slow
async def test_fastapi_request_is_one_trace_up_to_the_last_compensation(url):
    async with receiver() as sink:
        with http_endpoint(sink) as (endpoint, requests):
            variables = {
                "OTEL_EXPORTER_OTLP_ENDPOINT": endpoint,
                "OTEL_EXPORTER_OTLP_HEADERS": "x-key=1",
                "OTEL_SERVICE_NAME": "shop",
            }
            program = f"from {__name__} import serve_one_request; serve_one_request({url!r})"
            async with spawn_async(sys.executable, "-c", program, env=os.environ | variables) as process:
                assert await process.wait() == 0

    by_id = {span.span_id: span for span in sink.spans}
    ancestors = [next(span for span in sink.spans if span.name == "traced.Shop/CompensateHold")]
    while ancestors[-1].parent_id:
        ancestors.append(by_id[ancestors[-1].parent_id])

    assert [span.name for span in ancestors[1:4]] == ["undo hold", "rollback after pay: CARD_DECLINED", "saga buy"]
    assert ancestors[-1].name == "POST /orders"
    assert {span.name for span in sink.spans} >= SAGA_SPANS
    assert len({span.trace_id for span in sink.spans}) == 1
    assert {span.service for span in sink.spans} == {"shop"}
    assert {path: headers["x-key"] for path, headers in requests.items()} == {"/v1/traces": "1"}


async def test_provider_may_be_set_after_the_start(url, set_provider):
    async with amends.embedded(url, services=[shop]) as client:
        await client.run(buy(), saga_id="early")
        exporter = set_provider()
        await client.run(buy(), saga_id="late")
        saga = await client.get("late")

    assert names_in(exporter) == SAGA_SPANS
    assert {f"{span.context.trace_id:032x}" for span in exporter.get_finished_spans()} == {saga.trace_id}


@pytest.mark.parametrize(("settings", "expected"), [({}, set()), ({"trace_ratio": 1}, SAGA_SPANS)])
async def test_applications_sampler_decides_unless_a_ratio_is_set(url, set_provider, settings, expected):
    exporter = set_provider(sampler=ALWAYS_OFF)
    async with amends.embedded(url, services=[shop], settings=settings) as client:
        await client.run(buy())

    assert names_in(exporter) == expected


async def test_sampler_sees_the_callers_context(url, set_provider):
    exporter = set_provider(sampler=ParentBased(ALWAYS_OFF))
    caller = trace.SpanContext(0x4AC1E57D09B3F2668D10C7A5E3B49F21, 0x1234, False, trace.TraceFlags(0x03))

    async with amends.embedded(url, services=[shop]) as client:
        await client.run(buy())
        with trace.use_span(trace.NonRecordingSpan(caller)):
            await client.run(buy())

    contexts = {(span.context.trace_id, span.context.trace_flags) for span in exporter.get_finished_spans()}
    assert contexts == {(caller.trace_id, 0x03)}


async def test_sampler_gets_the_arguments_that_the_sdk_passes(url, set_provider):
    class ByDefinition(StaticSampler):
        def should_sample(self, parent_context, trace_id, name, kind, attributes, links):
            sampler = ALWAYS_ON if attributes.get("amends.saga.definition") == "buy" else ALWAYS_OFF
            return sampler.should_sample(parent_context, trace_id, name, kind, attributes, links)

    exporter = set_provider(sampler=ByDefinition(None))
    async with amends.embedded(url, services=[shop]) as client:
        await client.run(buy())

    assert names_in(exporter) == SAGA_SPANS


@pytest.mark.parametrize("max_events", [0, 1])
async def test_providers_limits_apply(url, set_provider, max_events):
    exporter = set_provider(span_limits=SpanLimits(max_events=max_events, max_attribute_length=5))
    async with amends.embedded(url, services=[shop]) as client:
        await client.run(buy())

    spans = exporter.get_finished_spans()
    assert max(len(span.events) for span in spans) == max_events
    assert max(len(span.attributes["amends.saga.id"]) for span in spans) == 5


async def test_tracer_that_the_configurator_disables_records_nothing(url, set_provider):
    """The SDK has no public name for this argument yet."""
    exporter = set_provider(_tracer_configurator=lambda _scope: SimpleNamespace(is_enabled=False))
    async with amends.embedded(url, services=[shop]) as client:
        await client.run(buy(), saga_id="s")
        saga = await client.get("s")

    assert names_in(exporter) == set()
    assert not saga.trace_id


async def test_processor_sees_each_span_start(url, set_provider):
    class Labeller(SpanProcessor):
        def on_start(self, span, parent_context=None):
            span.set_attribute("region", "north")

    exporter = set_provider()
    trace.get_tracer_provider().add_span_processor(Labeller())
    async with amends.embedded(url, services=[shop]) as client:
        await client.run(buy())

    assert names_in(exporter) == SAGA_SPANS
    assert {span.attributes["region"] for span in exporter.get_finished_spans()} == {"north"}


async def test_broken_sampler_does_not_disturb_a_saga(url, set_provider, caplog):
    class Broken(StaticSampler):
        def should_sample(self, *_):
            raise RuntimeError("no rules")

    set_provider(sampler=Broken(None))
    async with amends.embedded(url, services=[shop]) as client:
        assert isinstance(await client.run(buy()), amends.Compensated)

    assert "no rules" in caplog.text


@pytest.mark.parametrize("exporter_name", ["otlp", "none"])
async def test_spans_go_to_the_own_endpoint_or_else_the_provider(url, set_provider, monkeypatch, exporter_name):
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", exporter_name)
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "20")
    exporter = set_provider()

    async with (
        receiver() as sink,
        amends.embedded(url, services=[shop], settings={"otlp_endpoint": f"http://{sink.address}"}) as client,
    ):
        await client.run(buy())
        await eventually(
            lambda: "saga buy" in {span.name for span in sink.spans} | names_in(exporter), what="the spans"
        )

    assert names_in(exporter) == (SAGA_SPANS if exporter_name == "none" else set())
    assert bool(sink.spans) == (exporter_name == "otlp")
