"""Has a definition's service build a JSON input or signal, before the payload is stored.

The service runs the constructor of the payload's class and has no side effects, so the call needs no intent. Only the
built payload reaches the ledger. Bindings, conditions and compensations therefore read it like one from Python, and
the sender of an invalid payload gets the error.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from msgspec.structs import replace

from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.ids import Instant, SagaId, StepName
from amends_coordinator.core.model.saga import idempotency_key
from amends_coordinator.core.model.states import ACTION, Direction, Outcome, StepKind
from amends_coordinator.definitions.errors import PayloadError, listing
from amends_coordinator.definitions.payloads.repeats import with_sent_digest
from amends_coordinator.definitions.payloads.wire import request_to_send
from amends_coordinator.definitions.validation.durations import CALL_TIMEOUT_US
from amends_coordinator.definitions.validation.step_calls import annotation_of
from amends_coordinator.engine.execution.lines import Ticket
from amends_coordinator.engine.execution.quota_keys import QuotaKey, Reach
from amends_coordinator.ports.engine import BuilderUnavailableError
from amends_coordinator.ports.ledger.deployments import CODE_MISMATCH
from amends_coordinator.ports.participants import CallRequest, Line

if TYPE_CHECKING:
    from amends_coordinator.definitions.compiled import CompiledDefinition
    from amends_coordinator.engine.execution.driver import DriverContext
    from amends_coordinator.ports.engine import BuildRequest


async def build_payload(
    context: DriverContext, definition: CompiledDefinition, request: BuildRequest, call_id: SagaId
) -> bytes:
    """See `SagaRunner.build`. `call_id` makes the key unique, because a corrected payload has the same saga id."""
    method = definition.schema.method(name := definition.payload_builders[request.step])
    kind, annotation = method.input_type, annotation_of(method)
    timeout_us = (annotation.timeout.ToMicroseconds() if annotation else 0) or CALL_TIMEOUT_US
    step, now = StepName(request.step or "input"), context.clock.now()
    payload, marks = request_to_send(request.payload, kind)
    call = CallRequest(
        saga_id=SagaId(request.saga_id or call_id),
        step=step,
        direction=ACTION,
        kind=StepKind.READ_ONLY,
        method=name,
        participant="",
        key=idempotency_key(call_id, step, ACTION),
        attempt=1,
        request=payload,
        timeout_us=timeout_us,
        deadline_time=Instant(now + timeout_us),
        step_time=now,
        action_key=None,
        action_participant=None,
        traceparent=request.traceparent,
        tracestate="",
        parses=definition.parser_of(kind.full_name),
        metadata=request.metadata + marks,
    )
    answer = await _send(context, definition, call, request.payload)
    if answer.outcome is Outcome.SUCCEEDED and answer.response is not None:
        return with_sent_digest(kind, answer.response, request.payload)
    if answer.outcome in (Outcome.REJECTED, Outcome.REJECTED_SEALED):
        raise PayloadError(answer.message, path="payload" if request.step else "input")
    problem = f"{definition.plan.built_by} did not build the {kind.name}: {answer.message}"
    if answer.status_code == "UNIMPLEMENTED" or (answer.reason.startswith(CODE_MISMATCH) and name in answer.message):
        problem += f". A process that does not import the saga must call builds({kind.name}) on the service"
    raise BuilderUnavailableError(problem)


async def _send(
    context: DriverContext, definition: CompiledDefinition, call: CallRequest, stored: bytes
) -> AttemptResult:
    """Send the call to the service's only participant, at an instance whose class has the payload's fields."""
    names = context.directory.serving(definition.plan.built_by)
    if len(names) > 1:
        return AttemptResult(outcome=Outcome.NOT_SENT, message=f"one participant must serve it, not {listing(names)}")
    call = replace(call, participant=next(iter(names), ""))
    if hold := context.holds.covering("", call.participant):
        return AttemptResult(outcome=Outcome.NOT_SENT, message=f"{hold.key.queue.name}: {hold.reason}")
    if context.router is not None:
        # Like a lookup, and unlike an action, a builder may compute the default of an omitted field.
        call, mismatch = context.router.route(replace(call, direction=Direction.LOOKUP), stored, definition)
        if mismatch is not None:
            return mismatch
    return await _call_in_turn(context, replace(call, direction=ACTION))


async def _call_in_turn(context: DriverContext, call: CallRequest) -> AttemptResult:
    """Wait for a slot for at most the call's timeout. A client waits for the result, so the call precedes actions."""
    line, turn = Line(call.participant, call.method, is_action=False, code_versions=call.code_versions), asyncio.Event()
    ticket = Ticket(line, QuotaKey(call.participant, Reach.SERVED, is_large=False), "", call.step, None, turn.set)
    end_s = asyncio.get_running_loop().time() + call.timeout_us / 1e6
    while True:
        try:
            if full := context.lines.try_slot(ticket):
                turn.clear()
                context.lines.enter(ticket, full, call.step_time)
                async with asyncio.timeout_at(end_s):
                    await turn.wait()
            deadline_time = Instant(context.clock.now() + call.timeout_us)
            answer = await context.participants.call(replace(call, slot=ticket.slot, deadline_time=deadline_time))
        except TimeoutError:
            return AttemptResult(outcome=Outcome.NOT_SENT, message=f"the call still waits for {ticket.waits_for}")
        finally:
            context.lines.leave(ticket)
        if not answer.full_limit or asyncio.get_running_loop().time() >= end_s:
            return answer
