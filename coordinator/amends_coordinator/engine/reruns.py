"""Finds the reruns of a saga in the ledger. `core.operations.reruns` has their rules."""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends_coordinator.core.operations import reruns
from amends_coordinator.ports.ledger import UnreadableSagaError

if TYPE_CHECKING:
    from amends_coordinator.core.model.saga import Saga
    from amends_coordinator.ports.ledger import Ledger, StoredSaga


async def latest_run(ledger: Ledger, stored: StoredSaga) -> StoredSaga:
    """Return the last rerun that descends from a saga, without its intents, or else the saga itself."""
    while rerun := await _rerun_of(ledger, stored.saga):
        stored = rerun
    return stored


async def shown_rerun_id(ledger: Ledger, saga: Saga) -> str:
    """Return the value of `rerun_saga_id` in the API."""
    try:
        rerun = await _rerun_of(ledger, saga)
    except UnreadableSagaError:  # it must not hide the original
        return ""
    return "" if rerun is None else rerun.saga.id


async def _rerun_of(ledger: Ledger, saga: Saga) -> StoredSaga | None:
    if not reruns.may_have_rerun(saga):
        return None
    found = await ledger.load_steps(reruns.rerun_id(saga.id), ())
    return found if found is not None and reruns.is_rerun_of(found.saga, saga) else None
