"""Builds and checks the form of a `for_each` step."""

from __future__ import annotations

from amends._definition.references import Shape, Source
from amends.errors import DefinitionError
from amends.v1 import saga_definition_pb2

DEFAULT_CONCURRENCY = 8
"""Applies to a fan-out without children. The coordinator has a higher default for the others."""


def check_concurrency(where: str, concurrency: object, *, has_child: bool) -> None:
    """Reject a concurrency that is out of range. None selects the default."""
    if concurrency is not None and not (type(concurrency) is int and 1 <= concurrency <= (1_000 if has_child else 64)):
        raise DefinitionError(
            f"{where}: concurrency must be from 1 to 64, or to 1,000 for child sagas, got {concurrency!r}"
        )


def check_fan_out(where: str, items: Source, concurrency: object, kind: str, *, best_effort: bool) -> Shape:
    """Validate the arguments of `for_each`, and return the shape of one item."""
    if items.shape.item is None:
        raise DefinitionError(f"{where}: {items} is of type {items.shape.text}, but items must be a list")
    check_concurrency(where, concurrency, has_child=True)  # The step's calls are not known yet.
    if kind not in ("compensatable", "read_only", "retriable"):
        raise DefinitionError(f'{where}: kind must be "compensatable", "read_only" or "retriable", got {kind!r}')
    if best_effort and kind == "compensatable":
        raise DefinitionError(f'{where}: best_effort needs kind="read_only" or kind="retriable"')
    return items.shape.item


def fan_out_form(items: Source, concurrency: int | None) -> saga_definition_pb2.Step:
    """Return the fields that make a step run once per item."""
    form = saga_definition_pb2.Step(for_each=saga_definition_pb2.ForEach(concurrency=concurrency or 0))
    if items.root == "input":
        form.for_each.input = ".".join(items.path)
    else:
        form.for_each.step_response.CopyFrom(items.binding("").step_response)
    return form
