"""Refills the head of each line from the rest of it, which waits in the ledger.

While a line has a backlog, new sagas queue behind it. A claim loads only about as many as the line has served in the
last second. Loading a saga costs a write, so a saga stays untouched until its turn is near.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable, Mapping

    from amends_coordinator.engine.execution.quota_keys import QuotaKey
    from amends_coordinator.ports.clock import Clock

LEAST_REFILL = 8
LOOKAHEAD_S = 1.0


@dataclass(slots=True)
class _Backlog:
    """`served` counts the sagas that left the head until `served_s`, and decays over `LOOKAHEAD_S`."""

    served: float = 0.0
    served_s: float = -math.inf
    grew_during_claim: bool = True

    def served_until(self, now_s: float) -> float:
        return self.served * math.exp((self.served_s - now_s) / LOOKAHEAD_S)


class Backlogs:
    """The lines that may have sagas in the ledger.

    Attributes:
        on_low: Called when a head runs low, so that a claim is worthwhile.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._backlogs: dict[QuotaKey, _Backlog] = {}
        self.on_low: Callable[[], None] = lambda: None

    def __contains__(self, key: QuotaKey) -> bool:
        return key in self._backlogs

    def add(self, key: QuotaKey) -> None:
        """Record that a saga waits in the ledger."""
        self._backlogs.setdefault(key, _Backlog()).grew_during_claim = True

    def served(self, key: QuotaKey) -> None:
        """Record that a saga has left a head."""
        if (backlog := self._backlogs.get(key)) is not None:
            now_s = self._clock.elapsed_s()
            backlog.served, backlog.served_s = backlog.served_until(now_s) + 1, now_s

    def wanted(self, key: QuotaKey) -> int:
        """Return how many sagas a claim should leave in a head."""
        backlog = self._backlogs.get(key)
        return LEAST_REFILL + (0 if backlog is None else int(backlog.served_until(self._clock.elapsed_s())))

    def begin_claim(self) -> tuple[QuotaKey, ...]:
        """Return the lines that have a backlog."""
        for backlog in self._backlogs.values():
            backlog.grew_during_claim = False
        return tuple(self._backlogs)

    def end_claim(self, room: Mapping[QuotaKey, int], taken: Counter[QuotaKey], *, is_complete: bool) -> None:
        """Find out which lines have a backlog. A claim that `is_complete` was not cut short by its overall limit."""
        for key, count in taken.items():
            if count >= room.get(key, LEAST_REFILL) or not is_complete:
                self.add(key)
        for key, free in room.items():
            backlog = self._backlogs.get(key)
            if backlog is not None and is_complete and taken[key] < free and not backlog.grew_during_claim:
                del self._backlogs[key]
