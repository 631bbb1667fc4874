"""Reports values of `--step` that select nothing."""

from collections.abc import Sequence
from contextlib import suppress

from amends._text.formats import cut
from amends.cli.operator.connection import Connection
from amends.cli.operator.errors import CommandError
from amends.cli.operator.summary import may_select, selected_steps
from amends.errors import CoordinatorError
from amends.v1.saga_pb2 import Saga


def require_calls(saga: Saga, patterns: Sequence[str]) -> None:
    """Raise `CommandError` unless each pattern selects a step that the saga has called."""
    if unknown := _uncalled(saga, patterns):
        raise CommandError(f"Invalid --step: saga {saga.saga_id} has no calls of {cut(', '.join(unknown))}.")


async def require_declared(api: Connection, saga: Saga, patterns: Sequence[str]) -> None:
    """Raise `CommandError` if the saga's definition rules a pattern out. A client or a function may add any step."""
    if saga.client_driven or saga.function:
        return
    uncalled = _uncalled(saga, patterns)
    if not uncalled:
        return
    with suppress(CoordinatorError):  # The caller may lack the grant. `require_calls` then decides at the end.
        definition = await api.definition(saga.definition_name, saga.definition_version)
        if unknown := [pattern for pattern in uncalled if not may_select(definition, pattern)]:
            raise CommandError(f"Invalid --step: definition {definition.name} has no step {cut(', '.join(unknown))}.")


def _uncalled(saga: Saga, patterns: Sequence[str]) -> list[str]:
    return [pattern for pattern in patterns if not selected_steps(saga, [pattern])]
