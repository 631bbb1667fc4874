"""Summaries of what a ledger holds, read through its port."""

from collections import Counter

from amends_coordinator.ports.ledger.filters import SagaFilter


async def count_by_state(ledger):
    page = await ledger.list_sagas(SagaFilter(), limit=1_000, before=None)
    assert page.next is None
    return Counter(stored.saga.state for stored in page.sagas)


async def registry_rows(ledger):
    """Return all participants by name, and all instances, including those with expired leases."""
    registry = await ledger.registry_changes({})
    return list(registry.changed), list(registry.instances)
