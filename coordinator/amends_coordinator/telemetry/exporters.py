"""Creates and closes the OpenTelemetry exporters.

Exporters have their own queues and threads, so a failing backend loses data but delays neither sagas nor shutdown. This
module takes half a second to import and is loaded only if something is exported.
"""

import logging
import os
import socket
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, cast
from urllib.parse import urlsplit

import grpc
import requests
from opentelemetry.exporter.otlp.proto.grpc import metric_exporter as grpc_metrics
from opentelemetry.exporter.otlp.proto.grpc import trace_exporter as grpc_traces
from opentelemetry.exporter.otlp.proto.http import Compression
from opentelemetry.exporter.otlp.proto.http import metric_exporter as http_metrics
from opentelemetry.exporter.otlp.proto.http import trace_exporter as http_traces
from opentelemetry.sdk.metrics import (
    AlwaysOffExemplarFilter,
    AlwaysOnExemplarFilter,
    MeterProvider,
    TraceBasedExemplarFilter,
)
from opentelemetry.sdk.metrics.export import ConsoleMetricExporter, MetricReader, PeriodicExportingMetricReader
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import SynchronousMultiSpanProcessor, Tracer, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_ON
from opentelemetry.util.re import parse_env_headers
lazy from opentelemetry.exporter.prometheus import PrometheusMetricReader
lazy from prometheus_client import start_http_server

from amends._network.loopback import is_loopback
from amends._process.extras import MissingExtraError, require_extra
from amends_coordinator.logger import get_logger
from amends_coordinator.ports.clock import Clock
from amends_coordinator.ports.telemetry import Telemetry
from amends_coordinator.telemetry import names
from amends_coordinator.telemetry.adapter import ExportingTelemetry
from amends_coordinator.telemetry.aggregation import LocalAggregates
from amends_coordinator.telemetry.config import OtlpTarget, TelemetryConfig
from amends_coordinator.telemetry.metrics import Gauges, Metrics
from amends_coordinator.telemetry.tracing import SCOPE, SagaTraces

_log = get_logger("amends.telemetry")

SERVICE_NAME = "amends-coordinator"
QUIET_S = 60.0
TEXT_LIMIT = 512
SHUTDOWN_BOUND_S = 0.6
"""How long shutdown waits for queued data, so that the whole shutdown stays under a second."""

_EXEMPLAR_FILTERS = {"always_on": AlwaysOnExemplarFilter, "always_off": AlwaysOffExemplarFilter}


class ExportError(Exception):
    """An exporter cannot be created from the configuration."""


class Exports:
    """The exporters of one process, shared by its incarnations. The constructor raises `ExportError`."""

    def __init__(self, config: TelemetryConfig, *, clock: Clock, node_name: str, owns_logging: bool = True) -> None:
        if owns_logging:
            _capture_sdk_logs()

        self.config = config
        self.gauges = Gauges(clock)
        self._processor = SynchronousMultiSpanProcessor()  # type: ignore[no-untyped-call]  # not annotated
        resource = _resource(node_name)

        try:
            self.traces = self._new_traces(resource) if config.traces_enabled else None
            span_exporters = _otlp_exporters(
                config.otlp_traces, grpc_traces.OTLPSpanExporter, http_traces.OTLPSpanExporter
            )
            metric_exporters = _otlp_exporters(
                config.otlp_metrics, grpc_metrics.OTLPMetricExporter, http_metrics.OTLPMetricExporter
            )
        except ExportError:
            raise
        except Exception as error:  # the SDK raises many types for its own variables
            raise ExportError(f"invalid OTEL_* variable: {redact_headers(str(error))}") from error

        # Local totals are filled in by an exporter wrapper, and the Prometheus reader has no hook for one.
        local = LocalAggregates(enabled=not config.prometheus_port)
        self._prometheus = _PrometheusEndpoint(config) if config.prometheus_port else None
        readers: list[MetricReader] = [] if self._prometheus is None else [self._prometheus.reader]
        if config.console_traces:
            span_exporters.append(ConsoleSpanExporter())
        if config.console_metrics:
            metric_exporters.append(ConsoleMetricExporter())

        self._exporters = span_exporters + metric_exporters
        for exporter in span_exporters:
            self._processor.add_span_processor(
                BatchSpanProcessor(exporter, config.span_queue, config.span_delay_ms, config.span_batch)
            )
        readers += [
            PeriodicExportingMetricReader(local.exporter(exporter), config.interval_s * 1e3)
            for exporter in metric_exporters
        ]
        exemplar_filter = _EXEMPLAR_FILTERS.get(config.exemplar_filter, TraceBasedExemplarFilter)()
        # The SDK's `atexit` hook would wait for a failing backend. `close` flushes with a time limit instead.
        self._meters = MeterProvider(readers, resource, exemplar_filter, shutdown_on_exit=False)
        self.metrics = Metrics(self._meters.get_meter("amends_coordinator"), self.gauges, local)

    def _new_traces(self, resource: Resource) -> SagaTraces:
        config = self.config
        timeout_s = 0 if config.otlp_traces is None else config.otlp_traces.timeout_s
        queued_s = config.span_delay_ms / 1e3 + timeout_s
        provider = TracerProvider(ALWAYS_ON, resource, shutdown_on_exit=False, active_span_processor=self._processor)
        return SagaTraces(cast("Tracer", provider.get_tracer(SCOPE)), sampling=config.sampling, queued_s=queued_s)

    def telemetry(self, inner: Telemetry) -> Telemetry:
        """Wrap a telemetry adapter so that its events are also exported."""
        return ExportingTelemetry(inner, metrics=self.metrics, traces=self.traces)

    def close(self) -> None:
        """Flush for up to `SHUTDOWN_BOUND_S`, then abandon the rest."""
        closing = threading.Thread(target=self._close, name="telemetry-close", daemon=True)
        begin_s = time.monotonic()
        closing.start()
        if self._prometheus is not None:
            self._prometheus.close()
        closing.join(max(0.0, begin_s + SHUTDOWN_BOUND_S - time.monotonic()))
        if closing.is_alive():
            for exporter in self._exporters:
                exporter.shutdown()  # otherwise gRPC waits at exit for a connection attempt

    def _close(self) -> None:
        self._processor.shutdown()
        self._meters.shutdown(timeout_millis=SHUTDOWN_BOUND_S * 1e3)


@contextmanager
def without_ignored_variables(config: TelemetryConfig) -> Generator[None]:
    """Unset the empty `OTEL_*` variables and the OTLP exporters' invalid ones for the block.

    The SDK parses some of them even if it is given their values, and raises for an empty timeout. A propagator or a
    sampler that the coordinator lacks stays set, because an embedding application may read it meanwhile.
    """
    invalid = {name for name in config.warnings if name.startswith("OTEL_EXPORTER_OTLP_")}
    ignored = {
        name: os.environ.pop(name)
        for name, value in os.environ.copy().items()
        if name.startswith("OTEL_") and (not value.strip() or name in invalid)
    }
    try:
        yield
    finally:
        os.environ.update(ignored)


def _resource(node_name: str) -> Resource:
    """Our defaults yield to `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES`, and those to `AMENDS_NODE_NAME`."""
    defaults = Resource.create({"service.name": SERVICE_NAME, "service.instance.id": socket.gethostname()})
    explicit = Resource({"service.instance.id": node_name} if node_name else {})
    return defaults.merge(OTELResourceDetector().detect()).merge(explicit)


# Any: the four exporter classes share their arguments but no base class.
def _otlp_exporters(target: OtlpTarget | None, grpc_class: Any, http_class: Any) -> list[Any]:
    if target is None:
        return []
    try:
        is_url = target.http or "://" in target.endpoint
        url = urlsplit(target.endpoint if is_url else f"http://{target.endpoint}")
        # Reading `port` also raises `ValueError` if it is not a number or is out of range.
        if url.scheme not in {"http", "https"} or not url.hostname or url.port == 0:
            raise ValueError
    except ValueError:  # the message omits the URL, which may contain a password
        raise ExportError(f"{target.variable} is not a valid URL: expected http(s)://HOST:PORT") from None

    if target.http:
        encoding = Compression.Gzip if target.gzip else Compression.NoCompression
        session = None
        if is_loopback(url.hostname) or not target.sends_headers:
            session = requests.Session()
            session.trust_env = not is_loopback(url.hostname)  # a proxy cannot reach this machine's loopback
        # The exporter always adds the variables' headers, but `requests` leaves out a header whose value is None.
        headers = None
        if not target.sends_headers:
            headers = dict.fromkeys(parse_env_headers(",".join(_header_values()), liberal=True))
        return [
            http_class(
                target.endpoint, headers=headers, session=session, timeout=target.timeout_s, compression=encoding
            )
        ]

    exporter = grpc_class(
        target.endpoint,
        insecure=target.insecure,
        headers=None if target.sends_headers else {"x-exporter": SERVICE_NAME},  # any header replaces the variables'
        timeout=target.timeout_s,
        compression=grpc.Compression.Gzip if target.gzip else grpc.Compression.NoCompression,
        channel_options=(("grpc.enable_http_proxy", 0 if is_loopback(url.hostname) else 1),),
    )
    return [exporter]


class _PrometheusEndpoint:
    """Serves metrics to Prometheus from a separate thread."""

    def __init__(self, config: TelemetryConfig) -> None:
        try:
            require_extra("prometheus")
        except MissingExtraError as error:
            raise ExportError(f"cannot serve AMENDS_PROMETHEUS_PORT: {error}") from None
        try:
            self._server, _ = start_http_server(config.prometheus_port, addr=config.prometheus_host)
        except OSError as error:
            raise ExportError(
                f"the Prometheus endpoint can't listen on {config.prometheus_host}:{config.prometheus_port} "
                f"({error.strerror}): choose another AMENDS_PROMETHEUS_PORT"
            ) from error
        self.reader = PrometheusMetricReader()

    def close(self) -> None:
        """Release the port. This takes up to half a second."""
        self._server.shutdown()
        self._server.server_close()


class _SdkLogHandler(logging.Handler):
    """Forwards the SDK's warnings to our log at most once a minute, because exporters warn on every attempt."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._quiet_until_s = 0.0

    def emit(self, record: logging.LogRecord) -> None:
        now_s = time.monotonic()
        if now_s >= self._quiet_until_s:
            self._quiet_until_s = now_s + QUIET_S
            _log.warning(names.EXPORT_FAILED, error=redact_headers(record.getMessage())[:TEXT_LIMIT])


def _header_values() -> list[str]:
    return [value for name, value in os.environ.items() if name.startswith("OTEL_") and name.endswith("_HEADERS")]


def redact_headers(text: str) -> str:
    """Redact `OTEL_*_HEADERS` values, which may hold API keys and which exporters quote in parse errors."""
    secrets: set[str] = set()
    for value in _header_values():
        _, _, after_first_name = value.partition("=")
        secrets.update(part.strip() for part in (value, *value.split(","), after_first_name))
    secrets.discard("")
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, "…")
    return text


def _capture_sdk_logs() -> None:
    logger = logging.getLogger("opentelemetry")
    if not any(isinstance(handler, _SdkLogHandler) for handler in logger.handlers):
        logger.addHandler(_SdkLogHandler())
    logger.propagate = False
