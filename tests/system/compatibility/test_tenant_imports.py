"""Sagas that a release has left queued under fairness keys keep their keys, and finish."""

import asyncio

import pytest

from tests.support.release import releases_since
from tests.system.compatibility import tenant_imports
from tests.system.compatibility.tenant_imports import BOUND_S, TENANTS, importer, start_all
from tests.system.compatibility.workers import serving

pytestmark = [pytest.mark.compatibility, pytest.mark.timeout(300)]


@pytest.mark.parametrize("release", releases_since("0.13.0"))
async def test_queued_sagas_keep_their_fairness_keys(release, ledger_url, restore, upgraded_node):
    restore(release, "fairness", ledger_url)
    tenant_imports.has_capacity.set()

    async with upgraded_node(ledger_url) as node, serving("importer", node.address, importer), asyncio.timeout(BOUND_S):
        assert {saga.saga_id: saga.labels["amends.fairness_key"] async for saga in node.client.list()} == TENANTS

        for handle in await start_all(node.client):  # A client repeats its starts after a lost reply.
            await handle.wait()
        assert {saga.saga_id async for saga in node.client.list(states=["committed"])} == set(TENANTS)
