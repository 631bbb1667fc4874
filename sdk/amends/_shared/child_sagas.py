"""Finds the sagas that a definition starts: its children, and the saga that calls its `on_dead_letter` step."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from amends.v1.saga_definition_pb2 import Call, SagaDefinition

DEAD_LETTER_PREFIX = "dead-letter::"
"""This and a definition's name is the name of the saga that calls its `on_dead_letter` step."""


def child_calls(definition: SagaDefinition) -> Iterator[tuple[str, Call]]:
    """Yield a definition's own calls that are sagas, each with a path such as "steps[1].action"."""
    for group, steps in (("steps", definition.steps), ("on_compensated", definition.on_compensated)):
        for index, step in enumerate(steps):
            for name, call in (("action", step.action), ("compensation", step.compensation)):
                if call.HasField("saga"):
                    yield f"{group}[{index}].{name}", call


def descendants(definition: SagaDefinition) -> Iterator[SagaDefinition]:
    """Yield the definition of every call that is a saga, at any depth."""
    for _, call in child_calls(definition):
        yield call.saga
        yield from descendants(call.saga)


def is_reference(child: SagaDefinition) -> bool:
    """Whether a child only names a registered definition."""
    return bool(child.name) and all(field.name in ("name", "version") for field, _ in child.ListFields())
