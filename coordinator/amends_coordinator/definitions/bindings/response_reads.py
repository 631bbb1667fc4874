"""Lists the fields that a definition reads from each step's response."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from amends._protocol.definitions.step_forms import time_source
from amends_coordinator.definitions.bindings.python_targets import forwarded_binding

if TYPE_CHECKING:
    from collections.abc import Iterator

    from amends.v1 import saga_definition_pb2 as pb


class _Read(NamedTuple):
    step: str
    path: str


def response_reads(definition: pb.SagaDefinition) -> dict[str, tuple[str, ...]]:
    """Return the dotted paths by step. A message that is passed on whole is not read."""
    reads = set(_template_reads(definition.output))
    for step in (*definition.steps, *definition.on_compensated):
        for source in (step.when, step.for_each, time_source(step)):
            reads.add(_Read(source.step_response.step, source.step_response.path))
        reads.update(_Read(step.name, condition.response) for condition in (step.action.rejected_if, step.poll.until))
        for call in (step.action, step.compensation, step.lookup):
            reads.update(_template_reads(call.request))
    paths: dict[str, tuple[str, ...]] = {}
    for read in sorted(reads):
        if read.path:
            paths[read.step] = (*paths.get(read.step, ()), read.path)
    return paths


def _template_reads(template: pb.MessageTemplate) -> Iterator[_Read]:
    whole = forwarded_binding(template)
    bindings = template.bindings if whole is None else [whole]
    for binding in bindings:
        yield _Read(binding.step_response.step, binding.step_response.path)
