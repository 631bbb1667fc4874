"""Estimates how much memory a loaded saga takes. The ledger applies the same estimate to a saga's rows."""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends_coordinator.core.model.client import ClientPlan
from amends_coordinator.core.model.saga import IndexedDeadLetters, IndexedIntents

if TYPE_CHECKING:
    from amends_coordinator.core.model.client import AddedStep
    from amends_coordinator.core.model.saga import Saga

ROW_BYTES = 1_280
"""About what an intent, a dead letter or a client's step takes without its payloads."""

LARGE_BYTES = 64 << 10
"""A saga above this size is large. Large sagas have their own share of memory, so small ones never wait for them."""


def saga_bytes(saga: Saga) -> int:
    """Return a saga's estimated size."""
    return state_bytes(saga) + added_step_bytes(saga)


def state_bytes(saga: Saga) -> int:
    """Return the size without a client's steps, which is cheap enough for every write."""
    intents, letters = saga.intents, saga.dead_letters
    if type(intents) is IndexedIntents and type(letters) is IndexedDeadLetters:  # saves three calls
        row_count = intents.by_key.size + letters.by_key.size
        return len(saga.input) + len(saga.output or b"") + intents.payload_bytes + ROW_BYTES * row_count
    return saga.payload_bytes + ROW_BYTES * (len(intents) + len(letters))


def added_step_bytes(saga: Saga, *, start: int = 0) -> int:
    """Return the size of the steps that a client added, from the position `start` on."""
    plan, size = saga.plan, 0
    if isinstance(plan, ClientPlan):
        for position in range(start, len(plan.added)):
            size += step_bytes(plan.added[plan.step_at(position).name])
    return size


def step_bytes(step: AddedStep) -> int:
    """Return the size of one step that a client added."""
    return ROW_BYTES + len(step.request) + len(step.compensation_request) + len(step.lookup_request)
