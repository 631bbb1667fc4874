"""Finds and validates the methods of `SagaDefinition.built_by`, by their signal's step, or "" for the input."""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends._shared.builders import builder_rpc
from amends._shared.payloads.rules import payload_form
from amends._shared.step_forms import Form, form_of
from amends.v1 import saga_definition_pb2 as pb
from amends_coordinator.definitions.errors import DescriptorError

if TYPE_CHECKING:
    from amends_coordinator.definitions.errors import ViolationList
    from amends_coordinator.definitions.protobuf.schema import Schema


def builder_methods(definition: pb.SagaDefinition) -> dict[str, str]:
    """Return the method that each payload would need if it had a Python class."""
    return {step: f"{definition.built_by}/{builder_rpc(name)}" for step, name in _payload_types(definition).items()}


def builders_of(definition: pb.SagaDefinition, schema: Schema) -> dict[str, str]:
    """Return the method of each payload that has a Python class."""
    types, methods = _payload_types(definition), builder_methods(definition)
    return {step: methods[step] for step, name in types.items() if payload_form(schema.message(name))}


def check_builders(definition: pb.SagaDefinition, schema: Schema, violations: ViolationList) -> None:
    """Check the builders of an otherwise valid definition."""
    if violations:
        return
    types = _payload_types(definition)
    for method, name in sorted({(method, types[step]) for step, method in builders_of(definition, schema).items()}):
        try:
            found = schema.method(method)
        except DescriptorError as error:
            violations.add("built_by", f"the service must declare builds({name.rpartition('.')[2]}): {error}")
            continue
        if {found.input_type.full_name, found.output_type.full_name} != {name}:
            violations.add("built_by", f"{method} must take and return {name}; rename one of the two classes")


def _payload_types(definition: pb.SagaDefinition) -> dict[str, str]:
    if not definition.built_by:
        return {}
    signals = {step.name: step.signal.message_type for step in definition.steps if form_of(step) is Form.SIGNAL}
    return {"": definition.input_type, **signals}
