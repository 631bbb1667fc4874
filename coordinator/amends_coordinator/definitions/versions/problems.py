"""Says why a version of a participant's code may be unable to serve a call of a stored definition."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from amends._shared.payloads.marks import attach
from amends._shared.payloads.rules import field_rule
from amends.v1 import annotations_pb2, code_changes_pb2
from amends_coordinator.core.model.ids import StepName
from amends_coordinator.core.model.states import ACTION, Direction
from amends_coordinator.definitions.bindings.python_targets import forwarded_binding
from amends_coordinator.definitions.protobuf.descriptors import message_class
from amends_coordinator.definitions.versions.differences import (
    MISSING_METHOD,
    Kind,
    class_pairs,
    request_differences,
    response_difference,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from google.protobuf.descriptor import Descriptor, FieldDescriptor

    from amends.v1 import saga_definition_pb2 as pb
    from amends_coordinator.definitions.compiled import CompiledDefinition
    from amends_coordinator.definitions.versions.code import Code
    from amends_coordinator.definitions.versions.differences import ClassPair, Difference
    from amends_coordinator.definitions.versions.remaining_calls import RemainingCall

_CHANGED_VALIDATORS = (
    "has changed the validators of {name}, which may refuse a stored value (if they mean the same, declare or keep "
    "__amends_version__ = {version})"
)


class Problem(NamedTuple):
    """One reason. `text` completes a sentence whose subject is the code.

    Attributes:
        field: "Class.field", the class whose validators have changed, or "" for a missing method.
        source: The step whose response supplies the value, if it is passed on whole.
    """

    field: str
    text: str
    source: str = ""


def call_problems(
    definition: CompiledDefinition, remaining: RemainingCall, code: Code, earlier: Sequence[Code]
) -> Iterator[Problem]:
    """Compare `code` with a call.

    `earlier` has the participant's versions, first the one that ran when the sagas started. It is empty if that version
    is unknown.
    """
    call, direction, method = remaining.call, remaining.direction, remaining.call.method
    if method not in code.methods:
        yield Problem("", MISSING_METHOD.format(method=method))
        return
    written = definition.schema.method(method).input_type
    earlier = [each for each in earlier if method in each.signatures]
    found, *before = (
        {each.key: each for each in request_differences(written, reader, method, is_action=direction is ACTION)}
        for reader in (code, *earlier)
    )
    for key, each in found.items():
        was_never_read = each.kind is Kind.UNKNOWN and bool(before) and all(key in keys for keys in before)
        if (
            each.kind is not Kind.REMOVED
            and not was_never_read
            and _may_affect(each, call.request, definition, written)
        ):
            yield Problem(each.field, str(each), _source(each, call.request))
    for path in () if direction is Direction.COMPENSATION else definition.response_reads(StepName(remaining.step.name)):
        if lacking := response_difference(path, code, method, accepts_default=False):
            yield Problem(lacking.field, str(lacking))
    if direction is ACTION and method in code.signatures:  # other calls accept what a validator refuses
        first = earlier[0] if earlier else None
        validated = first.signatures[method].input_type if first else written
        for pair in class_pairs(validated, code.signatures[method].input_type):
            yield from _validator_problems(pair, first, code)


def _may_affect(
    difference: Difference, request: pb.MessageTemplate, definition: CompiledDefinition, written: Descriptor
) -> bool:
    """A field without a binding has the same value in every saga, unless a client supplies the literals."""
    bound = {
        each.target.partition(".")[0].partition("[")[0]
        for each in request.bindings
        if not each.HasField("default_value")
    }
    if definition.plan.source is not None or difference.path[0].name in bound:
        return True
    literals = message_class(written).FromString(request.literals.value)
    attach(literals, request.literal_marks)
    return any(map(difference.affects, difference.holders(literals.SerializePartialToString())))


def _source(difference: Difference, request: pb.MessageTemplate) -> str:
    place = ".".join(each.name for each in difference.path)
    holders = (each for each in request.bindings if place.startswith(f"{each.target}."))
    binding = forwarded_binding(request) or next(holders, None)
    return "" if binding is None else binding.step_response.step


def _validator_problems(pair: ClassPair, first: Code | None, code: Code) -> Iterator[Problem]:
    for field in pair.read.fields:
        theirs = pair.written.fields_by_number.get(field.number)
        if theirs is not None and any(
            own and own != old for own, old in zip(_checks(field), _checks(theirs), strict=True)
        ):
            name = f"{pair.read.name}.{field.name}"
            yield Problem(name, f"has a new constraint or validator for the field {name}, which may refuse its value")
            return
    old, new = (each.GetOptions().Extensions[code_changes_pb2.validator_version] for each in (pair.written, pair.read))
    digest = code.declared(pair.read).validator_digest
    # Version 1 also stands for the class before it declared a version.
    is_same_version = max(old, 1) == max(new, 1)
    is_same_code = first is None or first.declared(pair.written).validator_digest in (0, digest)
    has_validators = any(_checks(field)[0] for field in pair.read.fields)
    if has_validators and not (is_same_version and (old or new or is_same_code)):
        yield Problem(pair.read.name, _CHANGED_VALIDATORS.format(name=pair.read.name, version=max(old, 1)))


def _checks(field: FieldDescriptor) -> tuple[object, ...]:
    """Return whether a field has a validator, and then its constraints."""
    rule = field_rule(field) or annotations_pb2.PayloadField()
    limits = rule.value.constraints, rule.key.constraints, rule.min_item_count, rule.max_item_count
    return bool(rule.validator), rule.validator_type, *limits, bool(rule.value.choices)
