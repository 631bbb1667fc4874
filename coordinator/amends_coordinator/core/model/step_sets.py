"""Sets of steps, or of a fan-out's items, as the bits of an int. Bit n stands for position n.

An int is immutable, and its union, difference and size take no loop in Python.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterator

StepSet: TypeAlias = int


def with_member(steps: StepSet, member: StepSet, is_member: object) -> StepSet:
    """Return the set with or without one member."""
    return steps | member if is_member else steps & ~member


def nth(steps: StepSet, number: int) -> int:
    """Return the position of a member, counting from 0 at the lowest."""
    return bisect_right(range(steps.bit_length()), number, key=lambda at: (steps & (2 << at) - 1).bit_count())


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
