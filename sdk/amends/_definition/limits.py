"""The `concurrency=` and `rate=` of a service or a function step. They are no part of a definition."""

from __future__ import annotations

import math
from typing import NamedTuple

from amends.errors import DefinitionError


class Limit(NamedTuple):
    """What one process may run of a service or a step, which `name` gives in full. `rate` is in calls per second."""

    name: str
    concurrency: float = math.inf
    rate: float = math.inf


def declared_limits(name: str, concurrency: int | None, rate: float | None) -> tuple[Limit, ...]:
    """Check both options, and return their limit if either is set."""
    if concurrency is not None and not (type(concurrency) is int and concurrency > 0):
        raise DefinitionError(f"{name}: concurrency must be an int of at least 1, or None, got {concurrency!r}")
    if rate is not None and not (type(rate) in (int, float) and 0 < rate < math.inf):
        raise DefinitionError(
            f"{name}: rate must be a positive number of calls per second, such as 5 or 100 / 60, got {rate!r}"
        )
    return (Limit(name, concurrency or math.inf, rate or math.inf),) if concurrency or rate else ()
