"""Checks a new step's name and position on the line that adds it. Registration repeats these checks."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from amends._definition.options import check_identifier
from amends._definition.steps import Step, StepKind, ancestors_of
from amends.errors import DefinitionError

if TYPE_CHECKING:
    from collections.abc import Sequence

# Any: each step has its own request and response types.
AnyStep = Step[Any, Any]

MAXIMUM_STEP_COUNT = 64


@dataclass(frozen=True, slots=True)
class NewStep:
    """A step that is about to be added."""

    saga: str
    name: str
    kind: StepKind
    begins_once_compensated: bool = False


def check_name(new: NewStep, steps: Sequence[AnyStep]) -> None:
    """Reject an invalid or duplicate name, or a step beyond the limit."""
    check_identifier("step", new.name, "_")
    if any(step.name == new.name for step in steps):
        raise DefinitionError(f"saga {new.saga!r} already has a step {new.name!r}: choose another name")
    if len(steps) == MAXIMUM_STEP_COUNT:
        raise DefinitionError(f"saga {new.saga!r} already has the maximum of {MAXIMUM_STEP_COUNT} steps")


def followed_by(
    new: NewStep, steps: Sequence[AnyStep], after: Iterable[object] | AnyStep | None
) -> tuple[AnyStep, ...]:
    """Return a new step's dependencies in saga order. The default is every step in its list with no dependents."""
    ours = [step for step in steps if step.begins_once_compensated == new.begins_once_compensated]
    if after is None:
        followed = {before.name for step in ours for before in step.after}
        return tuple(step for step in ours if step.name not in followed)
    # A caller without a type checker may pass one step, or names.
    given: list[object] = list(after) if isinstance(after, Iterable) else [None]
    if not all(isinstance(predecessor, Step) for predecessor in given):
        raise DefinitionError(
            f"step {new.name!r}: invalid after={after!r}: pass a sequence of steps, for example"
            f" after=({ours[0].name if ours else 'reserve'},), or () for none"
        )
    for predecessor in given:
        if not any(predecessor is known for known in steps):
            raise DefinitionError(f"step {new.name!r}: after contains {predecessor!r}, which belongs to another saga")
        if not any(predecessor is known for known in ours):
            raise DefinitionError(
                f"step {new.name!r} can't wait for {predecessor!r}: only one is an on_compensated step"
            )
    return tuple(step for step in ours if any(step is predecessor for predecessor in given))


def check_order(new: NewStep, steps: Sequence[AnyStep], after: Iterable[AnyStep]) -> None:
    """Ensure that every step that can be rejected finishes before the point of no return."""
    ours = [step for step in steps if not step.begins_once_compensated]
    pivot = next((step for step in ours if step.kind is StepKind.PIVOT), None)
    retriables = [step for step in ours if step.kind is StepKind.RETRIABLE]
    points = [pivot] if pivot is not None else retriables
    ancestors = ancestors_of(after)
    match new.kind:
        case StepKind.COMPENSATABLE:
            _check_compensatable(new, points)
        case StepKind.READ_ONLY:
            if points and ancestors.isdisjoint(point.name for point in points):
                raise DefinitionError(
                    f"the read-only step {new.name!r} can be rejected, so it can't run in parallel with"
                    f" {points[0].name!r}, the point of no return: add it earlier, or make it wait with after=..."
                )
        case StepKind.PIVOT:
            _check_pivot(new, pivot, retriables)
            _check_waits(new, ours, ancestors)
        case StepKind.RETRIABLE:
            _check_retriable(new, pivot, ours, ancestors)


def _check_compensatable(new: NewStep, points: Sequence[AnyStep]) -> None:
    if points:
        raise DefinitionError(
            f"step {new.name!r} can't follow {points[0].name!r}: nothing is compensated after the point of no return;"
            " add it earlier, or make it retriable()"
        )


def _check_pivot(new: NewStep, pivot: AnyStep | None, retriables: Sequence[AnyStep]) -> None:
    if pivot is not None:
        raise DefinitionError(f"step {new.name!r} can't be a pivot: {pivot.name!r} is already the pivot")
    if retriables:
        raise DefinitionError(f"the pivot {new.name!r} has to come before the retriable step {retriables[0].name!r}")


def _check_retriable(new: NewStep, pivot: AnyStep | None, ours: Sequence[AnyStep], ancestors: frozenset[str]) -> None:
    if pivot is None:
        names = {step.name for step in ours if step.kind is StepKind.RETRIABLE}
        before = [step for step in ours if step.name not in names and names.isdisjoint(ancestors_of(step.after))]
        _check_waits(new, before, ancestors)
    elif pivot.name not in ancestors:
        raise DefinitionError(
            f"the retriable step {new.name!r} has to wait for the pivot {pivot.name!r}: add it to after=..."
        )


def _check_waits(new: NewStep, before: Sequence[AnyStep], ancestors: frozenset[str]) -> None:
    missing = [step.name for step in before if step.name not in ancestors]
    if missing:
        raise DefinitionError(
            f"step {new.name!r} is the point of no return and must wait for every step that can be rejected: add"
            f" {', '.join(missing)} to after=..., or leave `after` out"
        )
