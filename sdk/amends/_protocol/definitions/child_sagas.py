"""Finds the sagas that a definition starts: its children, and the saga that calls its `on_dead_letter` step."""

from collections.abc import Iterator
from math import ceil

from amends._protocol.definitions.step_forms import MAX_ITEMS
from amends._protocol.definitions.waits import DEFAULT_SAGA_TIMEOUT, LONGEST_DEFAULT_US
from amends.v1.saga_definition_pb2 import Call, SagaDefinition, Step

CHILD_PREFIX = "saga:"
"""This and a child's name stands for the method of a call that is a saga."""
DEAD_LETTER_PREFIX = "dead-letter::"
"""This and a definition's name is the name of the saga that calls its `on_dead_letter` step."""
CHILDREN_LIMIT_BYTES = 3_000_000
"""Of a definition's resolved children together. A reference of a few bytes may stand for megabytes."""
MAX_DEPTH = 8
"""The most generations below a saga that a client started."""
BATCH_ADVICE = (
    "If each child should stand on its own, as the lines of a bulk order do, start them with one label and no parent:"
    ' see "Run a batch" in the amends manual'
)
"""Ends each error about a child without a compensation."""
TOO_DEEP = f"child sagas nest more than {MAX_DEPTH} generations deep"
REGISTRATION_LIMIT_BYTES = 4 << 20
"""The largest request that a coordinator with default settings accepts."""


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


def needs_format_7(definition: SagaDefinition) -> bool:
    """Whether a definition or a descendant has locks or a wait with `until`. Its stored policy says so."""
    return any(
        member.locks or any(step.signal.HasField("until") for step in member.steps)
        for member in (definition, *descendants(definition))
    )


def has_function(definition: SagaDefinition) -> bool:
    """Whether a definition or a descendant is a saga function."""
    return any(member.function for member in (definition, *descendants(definition)))


def needs_format_8(definition: SagaDefinition) -> bool:
    """Whether a definition or a descendant is a function or has a very long timeout. Its stored policy says so."""
    return has_function(definition) or any(
        timeout.ToMicroseconds() > LONGEST_DEFAULT_US
        for member in (definition, *descendants(definition))
        for timeout in (member.timeout, member.lock_timeout)
    )


def needs_format_9(definition: SagaDefinition) -> bool:
    """Whether a definition or a descendant is a function with `on_compensated`. Its stored policy says so."""
    return any(member.function and member.on_compensated for member in (definition, *descendants(definition)))


def generations(definition: SagaDefinition) -> int:
    """Return how deeply a definition nests. One without children has one generation."""
    return 1 + max((generations(call.saga) for _, call in child_calls(definition)), default=0)


def is_reference(child: SagaDefinition) -> bool:
    """Whether a child only names a registered definition."""
    return bool(child.name) and all(field.name in ("name", "version") for field, _ in child.ListFields())


def awaited_child(step: Step) -> SagaDefinition | None:
    """Return the saga whose end a step's action waits for, if any."""
    return step.action.saga if step.action.HasField("saga") and not step.action.detached else None


def has_default_timeout(resolved: SagaDefinition) -> bool:
    """Whether a definition waits for a child, under a timeout that the user did not choose."""
    if resolved.explicit_timeout or not any(map(awaited_child, resolved.steps)):
        return False
    return resolved.timeout.ToMicroseconds() == default_timeout_us(resolved)


def default_timeout_us(definition: SagaDefinition) -> int:
    """Return 1 h plus the longest chain of awaited children. Each `after` must be filled in."""
    ends_us: dict[str, int] = {}
    for step in definition.steps:
        ends_us[step.name] = max((ends_us[name] for name in step.after), default=0)
        if (child := awaited_child(step)) is not None:
            rounds = ceil(MAX_ITEMS / step.for_each.concurrency) if step.for_each.concurrency > 0 else 1
            child_timeout_us = child.timeout.ToMicroseconds() or default_timeout_us(child)
            ends_us[step.name] += rounds * child_timeout_us
    base_us = int(DEFAULT_SAGA_TIMEOUT.total_seconds()) * 1_000_000
    longest_chain_us = max(ends_us.values(), default=0)
    return min(base_us + longest_chain_us, LONGEST_DEFAULT_US)
