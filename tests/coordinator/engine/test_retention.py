"""The purge loop."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from amends_coordinator.core.model.ids import SagaId
from amends_coordinator.core.model.states import SagaState
from amends_coordinator.engine.cluster.retention import PURGE_BATCH_SIZE
from amends_coordinator.ledger.memory.ledger import MemoryLedger
from amends_coordinator.ports.ledger import LedgerUnavailableError
from tests.support.engine.rig import rig
from tests.support.waiting import eventually

if TYPE_CHECKING:
    from amends_coordinator.core.model.ids import Instant

pytestmark = pytest.mark.unit

SOON_S = 0.05
MANY = 250


class PurgingLedger(MemoryLedger):
    """Records purge calls and raises injected errors."""

    def __init__(self, *faults: Exception) -> None:
        super().__init__()
        self.faults = list(faults)
        self.emptied: list[int] = []

    async def purge(self, *, ended_before: Instant, limit: int) -> int:
        if self.faults:
            raise self.faults.pop()
        assert limit == PURGE_BATCH_SIZE
        self.emptied.append(await super().purge(ended_before=ended_before, limit=limit))
        return self.emptied[-1]


async def test_purge_is_batched_and_reported_in_total() -> None:
    """L2."""
    ledger = PurgingLedger()
    async with rig(ledger, retention_s=SOON_S) as stage:
        for number in range(MANY):
            await stage.start(f"s-{number}", "a")
        for number in range(MANY):
            await stage.end(f"s-{number}")
        await eventually(lambda: sum(ledger.emptied) == MANY == sum(stage.telemetry.purged), what="all are purged")
        assert max(ledger.emptied) <= PURGE_BATCH_SIZE
        assert all(stage.telemetry.purged)


async def test_purge_evicts_cached_sagas() -> None:
    """S11."""
    async with rig(PurgingLedger(), retention_s=SOON_S) as stage:
        await stage.start("s", "a", payload=b"\x0a\x01x")
        await eventually(lambda: bool(stage.telemetry.purged), what="it is purged")
        end = await stage.end("s")
        assert (end.saga.state, end.saga.input, end.saga.intents) == (SagaState.COMMITTED, b"", ())
        assert end.purged is not None


async def test_purge_is_retried_after_errors() -> None:
    """L1, L2: only the sweeper reports outages."""
    ledger = PurgingLedger(ValueError("planted"), LedgerUnavailableError("planted"))
    async with rig(ledger, retention_s=SOON_S) as stage:
        await stage.start("s")
        assert (await stage.end("s")).saga.state is SagaState.COMMITTED
        await eventually(lambda: bool(stage.telemetry.purged), what="it is purged")
        assert [str(error) for error in stage.telemetry.failures] == ["planted"]
        assert stage.telemetry.outages == 0


async def test_zero_retention_never_purges() -> None:
    """S11."""
    ledger = PurgingLedger(AssertionError("nobody was to look"))
    async with rig(ledger, retention_s=0) as stage:
        await stage.start("s")
        await stage.end("s")
    assert ledger.faults
    record = ledger.store.records[SagaId("s")]
    assert (record.stored.purged, len(record.stored.saga.intents)) == (None, 2)
