"""A program that leaves the sagas of two fairness keys in the queue of a step that runs one call at a time."""

import asyncio
import os
from datetime import timedelta

from amends import Saga, SagaClient, Service
from tests.support.waiting import eventually
from tests.system.compatibility import journal
from tests.system.compatibility.depot import Parcel
from tests.system.compatibility.workers import serving

BOUND_S = 120
TENANTS = {f"acme-{number}": "acme" for number in range(12)} | {"globex-0": "globex"}
"""The fairness key of each saga, in the order of their starts."""

importer = Service("fair.Importer", barrier=False, concurrency=1)
has_capacity = asyncio.Event()


@importer.step(timeout=timedelta(seconds=30))
async def load(parcel: Parcel) -> Parcel:
    journal.record("load")
    await has_capacity.wait()
    return parcel


bulk_import = Saga("bulk_import", input=Parcel, timeout=timedelta(days=1), built_by=importer)
bulk_import.retriable("load", load(bulk_import.input))


async def start_all(client):
    return [
        await client.start(bulk_import, Parcel(saga_id), saga_id=saga_id, fairness_key=tenant)
        for saga_id, tenant in TENANTS.items()
    ]


async def begin(address):
    async with serving("importer", address, importer), SagaClient(address) as client, asyncio.timeout(BOUND_S):
        await start_all(client)
        await eventually(journal.FILE.exists, what="the first call")
        os._exit(0)  # A normal exit would wait for that call.
