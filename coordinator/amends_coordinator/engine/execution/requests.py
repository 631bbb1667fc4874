"""Builds what a decision needs before it can be written: the requests of new intents, and the output of a commit.

A request is built once, before its intent is written, and those bytes are sent on every attempt. A request that can't
be
built is an event of its own (`BindingFailed`), decided at once and written together with the decision that wanted it.

Turns the effect "call this step" into the request that a participant gets, with everything its metadata says.

An attempt begins when its intent is durable, not when it was decided: what the ledger took is neither part of its
timeout nor charged to its budget.

Which participant a call goes to: decided before its intent is written, and kept with it.

A key that reached two participants would have two effects, and a participant that never had the action would take its
undo for undone. So a call is never sent to whoever serves its method at the moment:

* Where the definition or the saga's input names a participant, that one has all calls of the step.
* Else the one participant that serves the method's service is chosen when an attempt is announced. If nobody does, or
  several do, none is: the attempt isn't sent, and the next one chooses again.
* While nothing of the call can have happened the choice may change. As soon as an attempt ended unknown it stays, also
  if its participant is away and another one has come.
* The undo and the lookup go to the participant that has the action, unless it doesn't serve their service and another
  one does. That it is away, or was taken out, doesn't count: it has the action, and whoever else serves the service
  hasn't.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from amends_coordinator.core.decide import decide
from amends_coordinator.core.guards import abort_applies
from amends_coordinator.core.model.effects import DIRECTION_OF, Call, CallAction, CallCompensation, CallLookup
from amends_coordinator.core.model.events import BindingFailed, Event, EventContext
from amends_coordinator.core.model.ids import Instant
from amends_coordinator.core.model.saga import idempotency_key
from amends_coordinator.core.model.states import Direction, SagaState
from amends_coordinator.core.text import clean_text
from amends_coordinator.core.tracing import attempt_traceparent
from amends_coordinator.definitions.errors import BindingError
from amends_coordinator.ports.participants import CallRequest

if TYPE_CHECKING:
    from amends_coordinator.core.model.decision import Decision
    from amends_coordinator.core.model.saga import Saga
    from amends_coordinator.definitions.compiled import CompiledDefinition
    from amends_coordinator.ports.participants import Directory


def decide_and_bind(
    saga: Saga, event: Event, definition: CompiledDefinition, directory: Directory, *, payload_limit_bytes: int
) -> Decision:
    """Decide an event, build every request and output that the decision needs, and choose who is called.

    Args:
        saga: the saga as it was made durable last.
        event: what happened.
        definition: the saga's own definition, compiled.
        directory: who serves what just now.
        payload_limit_bytes: the configured payload limit; see `CompiledDefinition.request_limit_bytes`.
    """
    decision = decide(saga, event)
    if decision.records.announced:
        decision = _bind(decision, event.at, definition, payload_limit_bytes)
        choose_participants(decision, definition, directory)
    if decision.changed and decision.saga.state is SagaState.COMMITTED:
        decision.fill_output(definition.output(decision.saga))
    return decision


def _bind(decision: Decision, at: EventContext, definition: CompiledDefinition, payload_limit_bytes: int) -> Decision:
    """Build the requests of what is announced for the first time; a repeated attempt sends the bytes of the first one.

    Where one can't be built, what follows from that may announce others: all are built anew then.
    """
    for intent in decision.records.announced:
        if intent.attempt > 1:
            continue
        try:
            request = definition.bind(decision.saga, intent.step, intent.direction)
            limit_bytes = definition.request_limit_bytes(intent.step, intent.direction, payload_limit_bytes)
            if len(request) > limit_bytes:
                raise BindingError(f"it has {len(request)} bytes, the limit is {limit_bytes}")
        except BindingError as error:
            beside = tuple(other.key for other in decision.records.announced if other is not intent)
            failed = BindingFailed(at, intent.step, intent.direction, clean_text(str(error)), beside)
            both = decision.followed_by(decide(decision.saga, failed))
            return _bind(both, at, definition, payload_limit_bytes)
        decision.fill_request(intent, request)
    return decision


if TYPE_CHECKING:
    from amends_coordinator.core.model.decision import Decision
    from amends_coordinator.core.model.ids import StepName
    from amends_coordinator.core.model.saga import Intent, Saga
    from amends_coordinator.definitions.compiled import CompiledDefinition


def call_request(
    saga: Saga, effect: Call, definition: CompiledDefinition, *, now: Instant, trace_ratio: float | None = None
) -> CallRequest:
    """The request of one attempt; its intent is durable already (S1). `trace_ratio`: as of `EngineSettings`."""
    step, direction = effect.step, DIRECTION_OF[type(effect)]
    intent = _intent(saga, step, direction)
    action, action_key, bound = intent, None, None
    if direction is not Direction.ACTION:
        action = saga.intent(step, Direction.ACTION) or intent
        action_key = idempotency_key(saga.id, step, Direction.ACTION)
    elif abort_applies(saga):
        # A letter to those whom a compensation concerns has none: it may be written long after the saga's timeout.
        bound = saga.deadline_time
    begin_time = intent.attempt_start_time
    return CallRequest(
        saga_id=saga.id,
        step=step,
        direction=direction,
        kind=saga.plan.by_name[step].kind,
        method=intent.method,
        participant=intent.participant,
        key=idempotency_key(saga.id, step, direction),
        attempt=effect.attempt,
        request=intent.request,
        timeout_us=effect.deadline_time - begin_time,
        deadline_time=_deadline(effect.deadline_time, now - begin_time, bound),
        step_time=action.created_time,
        action_key=action_key,
        action_participant=action.participant if direction is Direction.COMPENSATION else None,
        traceparent=saga.traceparent if trace_ratio is None else _traceparent(saga, effect, direction, trace_ratio),
        tracestate=saga.tracestate,
        baggage=saga.baggage,
        parses=definition.parser(step, direction),
        saga_deadline_time=bound,
    )


def begun_later(decision: Decision, waited_us: int) -> Decision:
    """A decision that an outage of the ledger held up: the attempts that it announced begin only now."""
    announced = {intent.key for intent in decision.records.announced}
    intents = tuple(_later(i, waited_us) if i.key in announced else i for i in decision.saga.intents)
    effects = tuple(
        replace(effect, deadline_time=Instant(effect.deadline_time + waited_us))
        if isinstance(effect, CallAction | CallCompensation | CallLookup)
        else effect
        for effect in decision.effects
    )
    return replace(decision, saga=replace(decision.saga, intents=intents), effects=effects)


def _later(intent: Intent, waited_us: int) -> Intent:
    *before, last = intent.attempts
    return replace(intent, attempts=(*before, replace(last, start_time=Instant(last.start_time + waited_us))))


def _deadline(deadline: Instant, waited_us: int, bound: Instant | None) -> Instant:
    """What a slow ledger took is given back, or a short timeout would be over before anything was sent, again and
    again. The saga's own deadline does not move.
    """
    if waited_us > 0:  # else the clock was set back
        deadline = Instant(deadline + waited_us)
    return deadline if bound is None or deadline < bound else bound


def _traceparent(saga: Saga, effect: Call, direction: Direction, ratio: float) -> str:
    """What a participant's span hangs under: the attempt's span, which is emitted when the saga has ended."""
    return attempt_traceparent(saga, effect.step, direction, effect.attempt, ratio=ratio)


def _intent(saga: Saga, step: StepName, direction: Direction) -> Intent:
    intent = saga.intent(step, direction)
    if intent is None:
        raise LookupError(f"saga {saga.id} calls {step}/{direction}, which it never announced")
    return intent


if TYPE_CHECKING:
    from amends_coordinator.core.model.decision import Decision
    from amends_coordinator.core.model.saga import Intent, Saga
    from amends_coordinator.definitions.compiled import CompiledDefinition
    from amends_coordinator.ports.participants import Directory


def choose_participants(decision: Decision, definition: CompiledDefinition, directory: Directory) -> None:
    """Fill in who is called by the attempts that a decision announces, before it is written.

    Raises:
        PayloadError: the stored input, which names a participant, was damaged.
    """
    for intent in decision.records.announced:
        if not intent.participant or not intent.unsettled:
            decision.fill_participant(intent, _participant(decision.saga, intent, definition, directory))


def _participant(saga: Saga, intent: Intent, definition: CompiledDefinition, directory: Directory) -> str:
    named = definition.participant(saga, intent.step)
    if named:
        return named
    service = _service(intent)
    action = None if intent.direction is Direction.ACTION else saga.intent(intent.step, Direction.ACTION)
    has_it = "" if action is None else action.participant
    if action is not None and has_it and (_service(action) == service or directory.may_serve(has_it, service)):
        return has_it
    serving = directory.serving(service)
    return serving[0] if len(serving) == 1 else ""


def _service(intent: Intent) -> str:
    return intent.method.partition("/")[0]
