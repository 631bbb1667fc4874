"""Builds a saga's spans from its ledger rows and queues them for export.

Spans are exported when a saga ends or reaches COMPENSATION_FAILED. Their ids are computed (`core.tracing`) and match
those sent to participants, so a trace is complete even after crashes. The queue is bounded, so a failing backend loses
spans but never delays a saga.

A saga is exported again after a repair or a crash, and a span id must always have the same content. If a rollback
needed an operator, the saga span therefore ends at the first such dead letter, a "continued" span with its own id holds
what followed, and attempts omit the fields that a repair can overwrite.

A bulk repair can block a saga again after every dead letter. A saga with many of them is therefore exported whole only
when it is first blocked and when it ends. In between, each repaired call is exported alone.
"""

from __future__ import annotations

import re
from collections import defaultdict
from contextlib import suppress
from hashlib import blake2b
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from cachetools import LRUCache
from opentelemetry.attributes import BoundedAttributes
from opentelemetry.sdk.trace import Event, ReadableSpan, SpanLimits
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from opentelemetry.trace import Link, SpanContext, SpanKind, Status, StatusCode, TraceFlags, TraceState

from amends._shared.tracing import EXCEPTION_EVENT, EXCEPTION_TYPE
from amends_coordinator.core.model.client import ClientPlan
from amends_coordinator.core.model.ids import Instant, StepName, declared_name
from amends_coordinator.core.model.states import DeadLetterReason, Direction, IntentState, Outcome, SagaState
from amends_coordinator.core.tracing import EXPORTED_STATES, SAMPLED, attempt_span_id, saga_span_id
from amends_coordinator.ports.ledger import LedgerError, UnreadableSagaError
from amends_coordinator.ports.ledger.filters import SagaFilter, Span
from amends_coordinator.telemetry import names
from amends_coordinator.telemetry.config import sampling_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import SpanProcessor

    from amends_coordinator.core.model.ids import NodeId, SagaId
    from amends_coordinator.core.model.saga import Attempt, Intent, Saga
    from amends_coordinator.core.tracing import Trace
    from amends_coordinator.ports.ledger import Ledger
    from amends_coordinator.telemetry.config import TelemetryConfig

SCOPE = InstrumentationScope("amends_coordinator")
TEXT_LIMIT = 1_024
FEW_DEAD_LETTERS = 16
REMEMBERED_SAGAS = 1_000
REPLAY_WINDOW_US = 15_000_000  # longer than a heartbeat interval, a batch delay and an export timeout together
REPLAY_PAGES = 100  # of 100 sagas each; older sagas in the window are not replayed

_HANDLER_EXCEPTION = re.compile(r".* raised (\w+); see the participant's log$")
_EFFECT_EXCEPTION = re.compile(r"(\w+)(: |$)")

_Attributes: TypeAlias = dict[str, str | int | bool]


class _Event(NamedTuple):
    name: str
    time: Instant
    attributes: _Attributes


class _SpanData(NamedTuple):
    name: str
    span_id: str
    start_time: Instant
    end_time: Instant
    attributes: _Attributes
    events: list[_Event]
    error: str | None
    kind: SpanKind = SpanKind.INTERNAL


class SagaTraces:
    """Samples sagas and passes their spans to a span processor."""

    def __init__(self, processor: SpanProcessor, *, resource: Resource, config: TelemetryConfig) -> None:
        self._processor, self._resource, self._sampling = processor, resource, sampling_of(config)
        self._limits = SpanLimits()
        self._blocked: LRUCache[SagaId, None] = LRUCache(REMEMBERED_SAGAS)
        """Sagas with many dead letters that were exported as COMPENSATION_FAILED."""

    def saga_moved(self, saga: Saga) -> None:
        if saga.state not in EXPORTED_STATES:
            return
        if saga.state is SagaState.COMPENSATION_FAILED and len(saga.dead_letters) > FEW_DEAD_LETTERS:
            if saga.id in self._blocked:
                return
            self._blocked[saga.id] = None
        self._export(saga, _all_spans(saga))

    def intent_moved(self, saga: Saga, intent: Intent) -> None:
        """Export an `on_compensated` call or a repaired one, which settles after its saga was exported."""
        if saga.state is SagaState.COMPENSATED and _runs_after_end(saga, intent.step):
            self._export(saga, _call_spans(saga, [intent]))
        elif saga.failure is not None and saga.id in self._blocked and intent.state is not IntentState.PENDING:
            letters = [each for each in saga.dead_letters if each.step == intent.step]
            errors = {each.opened_time: each.last_error for each in letters if each.direction is intent.direction}
            self._export(saga, _attempt_spans(saga, intent, errors, was_blocked=True))

    async def replay(self, ledger: Ledger, *, node: NodeId, peer: NodeId | None = None) -> None:
        """Export the sagas whose spans may have been queued when `peer`, or an earlier incarnation, was killed."""
        with suppress(LedgerError):  # the sweeper reports outages
            dead = (row for row in await ledger.list_nodes() if row.node_id != node and peer in (None, row.node_id))
            beats = [row.heartbeat_time or row.started_time for row in dead]
            if not beats:
                return
            recent = SagaFilter(states=EXPORTED_STATES, updated=Span(earliest=Instant(max(beats) - REPLAY_WINDOW_US)))
            before = None
            for _ in range(REPLAY_PAGES):
                page = await ledger.list_sagas(recent, limit=100, before=before)
                for summary in (each for each in page.sagas if peer in (None, each.owner)):
                    with suppress(UnreadableSagaError):
                        stored = await ledger.load(summary.saga.id)
                        if stored is not None and stored.purged is None:
                            self._blocked.pop(stored.saga.id, None)
                            self.saga_moved(stored.saga)
                if (before := page.next) is None:
                    return

    def _export(self, saga: Saga, spans: Iterable[_SpanData]) -> None:
        trace, limits = self._sampling.exported_trace(saga), self._limits
        if trace is None:
            return
        root_id, state = saga_span_id(saga), TraceState.from_header([saga.tracestate])

        def context(span_id: str) -> SpanContext:
            # Always flagged as sampled, because processors drop other spans.
            remote, flags = span_id == trace.parent_span_id, TraceFlags(TraceFlags.SAMPLED)
            return SpanContext(int(trace.trace_id, 16), int(span_id, 16), remote, flags, state)

        def event(data: _Event) -> Event:
            attributes = BoundedAttributes(
                limits.max_event_attributes, data.attributes, max_value_len=limits.max_attribute_length
            )
            return Event(data.name, attributes, data.time * 1_000)

        for span in spans:
            parent_id = trace.parent_span_id if span.span_id == root_id else root_id
            parent, links = context(parent_id) if parent_id else None, list[Link]()
            if (caller := _caller(saga, span)) is not None:
                links.append(Link(caller))
                if _is_parent(caller, span, trace):
                    parent = caller
            readable = ReadableSpan(
                name=span.name,
                context=context(span.span_id),
                parent=parent,
                links=links,
                resource=self._resource,
                attributes=BoundedAttributes(
                    limits.max_span_attributes, span.attributes, max_value_len=limits.max_span_attribute_length
                ),
                events=[event(data) for data in span.events[: limits.max_events]],
                kind=span.kind,
                instrumentation_scope=SCOPE,
                status=Status() if span.error is None else Status(StatusCode.ERROR, span.error),
                start_time=span.start_time * 1_000,
                end_time=max(span.start_time, span.end_time) * 1_000,  # the clock may have been set back
            )
            self._processor.on_end(readable)


def _caller(saga: Saga, span: _SpanData) -> SpanContext | None:
    """Return the span in which a client added the step of `span`, if there was one."""
    step = span.attributes.get(names.TRACE_STEP)
    added = saga.plan.added.get(StepName(str(step))) if step and isinstance(saga.plan, ClientPlan) else None
    if added is None or not added.traceparent:
        return None
    _, trace_id, span_id, flags = added.traceparent.split("-")
    return SpanContext(int(trace_id, 16), int(span_id, 16), True, TraceFlags(int(flags, 16) & SAMPLED))


def _is_parent(caller: SpanContext, span: _SpanData, trace: Trace) -> bool:
    """An action nests under its caller, unless that span is in another trace, unrecorded or the saga's own parent."""
    is_action = span.attributes.get(names.TRACE_DIRECTION) == Direction.ACTION.value.lower()
    is_recorded = caller.trace_flags.sampled and caller.trace_id == int(trace.trace_id, 16)
    return is_action and is_recorded and f"{caller.span_id:016x}" != trace.parent_span_id


def _all_spans(saga: Saga) -> Iterator[_SpanData]:
    yield from _saga_spans(saga)
    yield from _call_spans(saga, saga.intents)


def _call_spans(saga: Saga, intents: Iterable[Intent]) -> Iterator[_SpanData]:
    # An intent keeps only its latest participant and error. A dead letter keeps its error unchanged.
    errors = defaultdict[tuple[object, object], dict[Instant, str]](dict)
    for letter in saga.dead_letters:
        errors[letter.step, letter.direction][letter.opened_time] = letter.last_error
    was_blocked = _blocked_time(saga) is not None
    for intent in intents:
        yield from _attempt_spans(saga, intent, errors[intent.key], was_blocked=was_blocked)


def _runs_after_end(saga: Saga, step: StepName | None) -> bool:
    return step in saga.plan.on_compensated_names


def _blocked_time(saga: Saga) -> Instant | None:
    """Return when the saga's rollback first needed an operator. Later events do not change the result."""
    if saga.failure is None or saga.state is SagaState.COMMITTED:
        return None
    times = (
        max(letter.opened_time, saga.failure.time)
        for letter in saga.dead_letters
        if (letter.closed_time is None or letter.closed_time > saga.failure.time)
        and letter.reason
        not in (DeadLetterReason.DRIVER_FAILED, DeadLetterReason.UNREADABLE, DeadLetterReason.LATE_REPORT)
        and not _runs_after_end(saga, letter.step)
    )
    return min(times, default=None)


def _saga_spans(saga: Saga) -> Iterator[_SpanData]:
    identity: _Attributes = {
        names.TRACE_SAGA_ID: saga.id,
        names.TRACE_DEFINITION: saga.plan.name,
        names.TRACE_VERSION: saga.plan.version,
    }
    current = identity | {names.TRACE_STATE: saga.state.value}
    if saga.unproven:
        current[names.TRACE_UNPROVEN] = True
    counts = (intent.attempts_left_out.values() for intent in saga.intents if not _runs_after_end(saga, intent.step))
    if left_out := sum(sum(each) for each in counts):
        current[names.TRACE_LEFT_OUT] = left_out
    error = None
    if saga.state is not SagaState.COMMITTED:
        error = saga.failure.reason if saga.failure is not None else saga.state.value
    name, end_time = f"saga {saga.plan.name}", saga.ended_time or saga.updated_time
    events = sorted(_events(saga), key=lambda event: event.time)
    root = _SpanData(name, saga_span_id(saga), saga.created_time, end_time, current, events, error)
    if (blocked_time := _blocked_time(saga)) is None:
        yield root
        return
    blocked = identity | {names.TRACE_STATE: SagaState.COMPENSATION_FAILED.value}
    split = sum(event.time <= blocked_time for event in events)
    yield root._replace(end_time=blocked_time, attributes=blocked, events=events[:split])
    if events[split:] or current != blocked:
        rest = root._replace(name=f"{name} (continued)", start_time=blocked_time, events=events[split:])
        # Adoption changes `updated_time`, which would give a replayed span a second id.
        rest = rest._replace(end_time=saga.ended_time or saga.progress_time)
        yield rest._replace(span_id=blake2b(repr(rest).encode(), digest_size=8).hexdigest())


def _events(saga: Saga) -> Iterator[_Event]:
    if (failure := saga.failure) is not None:
        cause: _Attributes = {names.TRACE_STEP: failure.step or "", names.TRACE_REASON: failure.reason}
        yield _Event(names.EVENT_FAILURE, failure.time, cause | {names.TRACE_MESSAGE: failure.message[:TEXT_LIMIT]})
    for letter in sorted(saga.dead_letters, key=lambda letter: letter.id):
        if _runs_after_end(saga, letter.step):
            continue
        about: _Attributes = {
            names.TRACE_STEP: letter.step or "",
            names.TRACE_DIRECTION: letter.direction.value.lower() if letter.direction else "",
            names.TRACE_REASON: letter.reason.value,
        }
        yield _Event(names.EVENT_DEAD_LETTER_OPENED, letter.opened_time, about)
        if letter.closed_time is not None:
            yield _Event(names.EVENT_DEAD_LETTER_CLOSED, letter.closed_time, about)


def _step_span(saga: Saga, action: Intent) -> _SpanData:
    """Show what attempts cannot: a skip, a best-effort failure, a sleep, a wait, a fan-out or an undo-only step."""
    attributes: _Attributes = {
        names.TRACE_SAGA_ID: saga.id,
        names.TRACE_STEP: action.step,
        names.TRACE_STEP_STATE: action.state.value.lower(),
    }
    error = action.last_error[:TEXT_LIMIT] if action.state in (IntentState.FAILED, IntentState.REJECTED) else None
    span_id = attempt_span_id(saga, action.step, action.direction, 0)
    name = f"{'sleep' if action.step in saga.plan.sleeps else 'step'} {declared_name(action.step)}"
    return _SpanData(name, span_id, action.created_time, action.updated_time, attributes, [], error)


def _attempt_of_last_error(intent: Intent) -> Attempt | None:
    """A call that succeeds on a retry keeps the error of its last failed attempt."""
    is_successful = intent.state is IntentState.SUCCEEDED
    attempts = (
        each for each in reversed(intent.attempts) if not is_successful or each.outcome is not Outcome.SUCCEEDED
    )
    return next(attempts, None)


def _attempt_spans(saga: Saga, intent: Intent, errors: dict[Instant, str], *, was_blocked: bool) -> Iterator[_SpanData]:
    if intent.state in (IntentState.PENDING, IntentState.WAITING) and _runs_after_end(saga, intent.step):
        return
    step = saga.plan.by_name[intent.step]
    if intent.direction is Direction.ACTION and (intent.bypassed or not step.has_action):
        yield _step_span(saga, intent)
    may_change, last_failed = bool(errors) or was_blocked, _attempt_of_last_error(intent)
    for attempt in intent.attempts[:-1] if intent.in_flight else intent.attempts:
        outcome = attempt.outcome or Outcome.UNKNOWN
        attributes: _Attributes = {
            names.RPC_SYSTEM: names.GRPC,
            names.RPC_METHOD: intent.method,
            names.TRACE_SAGA_ID: saga.id,
            names.TRACE_STEP: intent.step,
            names.TRACE_DIRECTION: intent.direction.value.lower(),
            names.TRACE_ATTEMPT: attempt.number,
            names.TRACE_NODE: attempt.node,
            names.TRACE_OUTCOME: outcome.value.lower(),
        }
        final = not may_change or (outcome is Outcome.SUCCEEDED and intent.direction is not Direction.LOOKUP)
        if intent.participant and final:
            attributes[names.TRACE_PARTICIPANT] = intent.participant
        if attempt.status_code:
            attributes[names.RPC_STATUS_CODE] = attempt.status_code
        end_time = attempt.end_time or (intent.updated_time if final else attempt.start_time)  # none after a crash
        error, message = None, ""
        if attempt.status_code != "OK" or outcome is not Outcome.SUCCEEDED:
            error = attributes[names.ERROR_TYPE] = attempt.status_code or outcome.value.lower()
            message = intent.last_error if final and attempt is last_failed else errors.get(end_time, "")
        events = [_Event(names.EVENT_ERROR, end_time, {names.TRACE_MESSAGE: message[:TEXT_LIMIT]})] if message else []
        raised = (_EFFECT_EXCEPTION if intent.by_client else _HANDLER_EXCEPTION).match(message)
        if raised and outcome is Outcome.UNKNOWN:  # the process that raised it may have no OpenTelemetry SDK
            events.append(_Event(EXCEPTION_EVENT, end_time, {EXCEPTION_TYPE: raised[1]}))
        span_id = attempt_span_id(saga, intent.step, intent.direction, attempt.number)
        name, kind = intent.method, SpanKind.CLIENT
        if intent.by_client or intent.is_child:
            name, kind = intent.method or "client effect", SpanKind.INTERNAL
            attributes = {key: value for key, value in attributes.items() if not key.startswith("rpc.")}
        else:  # The ledger stores no addresses. The convention asks for a name of the group of instances.
            attributes[names.SERVER_ADDRESS] = attributes.get(names.TRACE_PARTICIPANT, intent.method.partition("/")[0])
        yield _SpanData(name, span_id, attempt.start_time, end_time, attributes, events, error, kind)
