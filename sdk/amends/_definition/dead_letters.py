"""Builds the step that a saga of either style calls for each of its dead letters."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from amends._definition.descriptors import descriptor_of
from amends._definition.order import AnyStep, NewStep
from amends._definition.references import Scope, message_reference
from amends._definition.steps import CallOptions, StepCall, StepKind, StepOptions, call_of
from amends._definition.validation import checked_step
from amends._shared.child_sagas import DEAD_LETTER_PREFIX
from amends.errors import DefinitionError
from amends.v1.dead_letter_notice_pb2 import DeadLetterNotice

if TYPE_CHECKING:
    from amends._definition.methods import Compensation


def handler_step(
    saga: str, handler: Compensation[Any], options: CallOptions | None = None, participant: str = ""
) -> AnyStep:
    """Return the only step of the separate saga whose input is the notice, or raise `DefinitionError`."""
    scope, where = Scope(DEAD_LETTER_PREFIX + saga), f"on_dead_letter of saga {saga!r}"
    if inspect.isfunction(handler) and (
        inspect.iscoroutinefunction(handler) or inspect.signature(handler).return_annotation in (None, "None")
    ):  # Any other function may describe a call, as a lambda does.
        raise DefinitionError(
            f"{where} is the plain function {handler.__name__}, which the coordinator cannot call: decorate it with a"
            " service's step"
        )
    call = call_of(handler, lambda: message_reference(scope, "input", "", descriptor_of(DeadLetterNotice)), where)
    if call.method.child is not None:
        raise DefinitionError(f"{where} must be a method or a function step, not a saga")
    new, action = NewStep(scope.saga, "on_dead_letter", StepKind.RETRIABLE), StepCall(call, options or CallOptions())
    own = StepOptions(participant=participant)
    return checked_step(scope, (), new, action, after=None, options=own, rejected_if=None, reads=())
