"""Builds and checks the form of a `for_each` step."""

from __future__ import annotations

from amends._definition.references import Shape, Source
from amends._shared.step_forms import MAX_CONCURRENCY, MAX_ITEMS
from amends.errors import DefinitionError
from amends.v1 import saga_definition_pb2


def check_concurrency(where: str, concurrency: object, *, has_child: bool) -> None:
    """Reject a concurrency that is out of range."""
    limit = MAX_ITEMS if has_child else MAX_CONCURRENCY
    if not (type(concurrency) is int and 1 <= concurrency <= limit):
        raise DefinitionError(f"{where}: concurrency must be from 1 to {limit:,}, got {concurrency!r}")


def check_fan_out(where: str, items: Source, kind: str, *, best_effort: bool) -> Shape:
    """Validate the arguments of `for_each`, and return the shape of one item."""
    if items.shape.item is None:
        raise DefinitionError(f"{where}: {items} is of type {items.shape}, but items must be a list")
    if kind not in ("compensatable", "read_only", "retriable"):
        raise DefinitionError(f'{where}: kind must be "compensatable", "read_only" or "retriable", got {kind!r}')
    if best_effort and kind == "compensatable":
        raise DefinitionError(f'{where}: best_effort needs kind="read_only" or kind="retriable"')
    return items.shape.item


def fan_out_form(items: Source) -> saga_definition_pb2.Step:
    """Return the fields that make a step run once per item."""
    form = saga_definition_pb2.Step()
    if items.root == "input":
        form.for_each.input = ".".join(items.path)
    else:
        form.for_each.step_response.CopyFrom(items.binding("").step_response)
    return form
