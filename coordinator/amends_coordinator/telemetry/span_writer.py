"""Records finished spans through a tracer of the OpenTelemetry SDK, with the ids that participants have already seen.

The API cannot create a span with a given id. So a copy of the tracer gets its ids and its sampling decision from here.
Everything else stays the provider's: its resource, its limits, its processors, and whether the tracer is enabled.
"""

from copy import copy
from typing import override

from opentelemetry.context import Context
from opentelemetry.sdk.trace import Tracer
from opentelemetry.sdk.trace.id_generator import IdGenerator
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ALWAYS_ON
from opentelemetry.trace import Link, NonRecordingSpan, SpanContext, StatusCode, set_span_in_context

from amends_coordinator.telemetry.span_data import SpanData


class SpanWriter(IdGenerator):
    """Records spans of one trace, which is sampled already."""

    def __init__(self, tracer: Tracer, trace_id: int) -> None:
        self._trace_id = trace_id
        self._span_id = 0
        self._tracer = copy(tracer)
        self._tracer.id_generator = self
        self._tracer.sampler = ALWAYS_ON

    @override
    def generate_trace_id(self) -> int:
        return self._trace_id

    @override
    def generate_span_id(self) -> int:
        return self._span_id

    def write(self, data: SpanData, parent: SpanContext | None, links: list[Link]) -> None:
        """Start and end a span. It has its parent's trace state and random flag."""
        self._span_id = int(data.span_id, 16)
        context = Context() if parent is None else set_span_in_context(NonRecordingSpan(parent), Context())
        span = self._tracer.start_span(data.name, context, data.kind, data.attributes, links, data.start_time * 1_000)

        for event in data.events:
            span.add_event(event.name, event.attributes, event.time * 1_000)
        if data.error is not None:
            span.set_status(StatusCode.ERROR, data.error)
        span.end(max(data.start_time, data.end_time) * 1_000)  # The clock may have been set back.


def is_enabled(tracer: Tracer) -> bool:
    """Return False if the provider's configurator has disabled the tracer, which then begins no trace."""
    probe = copy(tracer)
    probe.sampler = ALWAYS_OFF
    return probe.start_span("probe", Context()).get_span_context().is_valid
