"""Other users of an application's PostgreSQL ledger: plain SQL and a separate coordinator."""

import asyncio
from contextlib import asynccontextmanager

import psycopg

from amends_coordinator import bootstrap
from tests.sdk.embedded.shop import QUICK


def sql(url, statement):
    with psycopg.connect(url) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else None


@asynccontextmanager
async def separate_coordinator(url):
    stopping = asyncio.Event()
    address = asyncio.get_running_loop().create_future()
    settings = bootstrap.Settings.load(ledger_url=url, port=0, **QUICK)
    serving = asyncio.create_task(bootstrap.serve(settings, ready=address.set_result, stopping=stopping))
    try:
        await asyncio.wait([serving, address], return_when=asyncio.FIRST_COMPLETED)
        yield address.result() if address.done() else serving.result()
    finally:
        stopping.set()
        await serving
