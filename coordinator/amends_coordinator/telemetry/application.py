"""Hands the spans of an embedded coordinator to the application's global tracer provider.

The application may set its provider at any time, so it is looked up at each start and each call until it is set. Only
then is the OpenTelemetry SDK imported.
"""

import math
from functools import lru_cache, partial

from opentelemetry import trace
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
lazy from opentelemetry.sdk.trace import Tracer
lazy from opentelemetry.sdk.trace.sampling import Decision as SamplingDecision
lazy from opentelemetry.sdk.trace.sampling import Sampler

from amends_coordinator.core.model.decision import Decision
from amends_coordinator.core.model.saga import Saga
from amends_coordinator.core.tracing import Sampling
from amends_coordinator.telemetry import names
from amends_coordinator.telemetry.adapter import ErrorGuard
from amends_coordinator.telemetry.config import TelemetryConfig
from amends_coordinator.telemetry.logs import LogTelemetry
lazy from amends_coordinator.telemetry.span_writer import is_enabled
lazy from amends_coordinator.telemetry.tracing import SCOPE, SagaTraces

QUEUED_S = 5.0
"""How long the SDK's `BatchSpanProcessor` holds a span by default."""
CACHED_DECISIONS = 16_384
"""A sampler may be random, so its decision is cached for more sagas than a node keeps in memory by default."""


class ApplicationTelemetry(LogTelemetry):
    """Logs events, and exports spans through the application unless the coordinator has its own trace exporter."""

    def __init__(self, config: TelemetryConfig, *, cli_address: str) -> None:
        super().__init__(cli_address=cli_address)
        self._config = config
        self._awaits_provider = not config.traces_enabled
        self._traces: SagaTraces | None = None
        self._safely = ErrorGuard()

    def traces(self) -> SagaTraces | None:
        """Return the exporter of spans, once the application has set a provider of the OpenTelemetry SDK."""
        if self._awaits_provider and not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
            self._awaits_provider = False  # The global provider can be set only once.
            self._safely(self._use_provider)
        return self._traces

    def saga_started(self, saga: Saga) -> None:
        super().saga_started(saga)
        if (traces := self.traces()) is not None:
            self._safely(traces.saga_started, saga)

    def saga_written(self, before: Saga, decision: Decision) -> None:
        if before.plan.is_function:
            super().saga_written(before, decision)
        if self._traces is not None:
            self._safely(self._traces.saga_written, before, decision)

    def _use_provider(self) -> None:
        tracer = trace.get_tracer(SCOPE)
        # A disabled SDK gives another class of tracer, and so does a provider of another implementation.
        if not isinstance(tracer, Tracer) or not is_enabled(tracer):
            return

        sampling = self._config.sampling
        if "trace_ratio" not in self._config.explicit:
            slow_s = sampling.slow_s if "trace_slow_s" in self._config.explicit else math.inf
            sampler = lru_cache(CACHED_DECISIONS)(partial(self._safely, _is_sampled, tracer.sampler))
            sampling = Sampling(sampler=sampler, keep_failed=False, slow_s=slow_s)

        self._traces = SagaTraces(tracer, sampling=sampling, queued_s=QUEUED_S)
        self.records_attempts = True


def _is_sampled(sampler: Sampler, name: str, trace_id: str, traceparent: str, tracestate: str) -> bool:
    parent = TraceContextTextMapPropagator().extract({"traceparent": traceparent, "tracestate": tracestate})
    attributes = {names.TRACE_DEFINITION: name}
    result = sampler.should_sample(parent, int(trace_id, 16), f"saga {name}", trace.SpanKind.INTERNAL, attributes, ())
    return result.decision is SamplingDecision.RECORD_AND_SAMPLE
