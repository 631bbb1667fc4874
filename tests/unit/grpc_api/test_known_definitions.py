"""The cache of default versions never serves a version from before a registration."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from amends_coordinator.definitions.catalog import Catalog
from amends_coordinator.grpc_api.known_definitions import KnownDefinitions
from tests.support.ledger.rigs import MemoryRig, opened
from tests.support.ledger.sagas import DEFINITION


async def test_slow_read_does_not_cache_a_stale_default(monkeypatch):
    ledger = await opened(MemoryRig())
    newer = await ledger.put_definition(replace(DEFINITION, version="2"))
    cache = KnownDefinitions(ledger=ledger, catalog=Catalog(ledger_name="test"))
    read, fetched, resume = ledger.get_definition, asyncio.Event(), asyncio.Event()

    async def slow_read(name, version):
        found = await read(name, version)
        fetched.set()
        await resume.wait()
        return found

    monkeypatch.setattr(ledger, "get_definition", slow_read)
    reading = asyncio.create_task(cache.get("order", ""))
    await fetched.wait()
    await cache.register(DEFINITION, make_default=True)
    resume.set()
    assert await reading == newer
    assert await cache.get("order", "") == DEFINITION
