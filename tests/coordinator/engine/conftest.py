"""Fixtures that several modules of engine tests use."""

from collections.abc import AsyncIterator

import pytest

from amends_coordinator.core.model.ids import NodeId
from amends_coordinator.definitions.catalog import Catalog
from amends_coordinator.engine.registry.registry import Registry
from tests.coordinator.engine.registries import LEASE_US, Bench, CountingLedger
from tests.support.api.samples import ManualClock
from tests.support.engine.running import Telemetry


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    """An empty registry on an open ledger."""
    ledger = CountingLedger()
    clock = ManualClock()
    telemetry = Telemetry()
    await ledger.open(NodeId("n"), plans=Catalog().plan)
    registry = Registry(ledger=ledger, clock=clock, telemetry=telemetry, lease_us=LEASE_US)
    yield Bench(ledger, clock, telemetry, registry)
    await ledger.close()
