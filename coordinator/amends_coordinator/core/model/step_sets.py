"""Sets of steps, or of a fan-out's items, as the bits of an int. Bit n stands for position n.

An int is immutable, and its union, difference and size take no loop in Python. `1 << n` is the set of one step,
`a | b` the union, `a & b` the intersection and `a & ~b` the difference. `a & -a` is the set of the lowest member, and
`a.bit_length() - 1` the position of the highest.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

StepSet: TypeAlias = int


def set_of(positions: Iterable[int]) -> StepSet:
    """Return the set that has these positions."""
    return sum({1 << position for position in positions})


def is_subset(steps: StepSet, others: StepSet) -> bool:
    """Whether every member of the first set is in the second."""
    return not steps & ~others


def contains(steps: StepSet, position: int) -> bool:
    """Whether the step at a position is a member."""
    return bool((steps >> position) & 1)


def below(position: int) -> StepSet:
    """Return the set of all lower positions."""
    return (1 << position) - 1


def with_member(steps: StepSet, member: StepSet, is_member: object) -> StepSet:
    """Return the set with or without one member."""
    return steps | member if is_member else steps & ~member


def nth(steps: StepSet, number: int) -> int:
    """Return the position of a member, counting from 0 at the lowest."""

    def count_up_to(position: int) -> int:
        return (steps & below(position + 1)).bit_count()

    return bisect_right(range(steps.bit_length()), number, key=count_up_to)


def ascending(steps: StepSet) -> Iterator[int]:
    """Yield the positions of a set, lowest first."""
    while steps:
        lowest = steps & -steps
        steps ^= lowest
        yield lowest.bit_length() - 1


def descending(steps: StepSet) -> Iterator[int]:
    """Yield the positions of a set, highest first."""
    while steps:
        position = steps.bit_length() - 1
        steps ^= 1 << position
        yield position
