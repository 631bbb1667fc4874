"""`make bench-list`: median times of `ListSagas` and console pages with a million sagas, on both databases.

Each filter runs alone and combined with state and time. The SQLite file is cached in `.bench`; PostgreSQL is temporary.
`--operations` measures counts, bulk commands, schedules and searches by key instead, on temporary ledgers.
"""

import argparse
import asyncio
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager

import grpc
import httpx

from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from amends.v1.saga_service_pb2 import GetSagaDefinitionRequest, ListSagasRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from benchmarks import list_queries
from benchmarks.fill import cached_sqlite, create_ledger, fill_keys, served
from benchmarks.measuring import progress
from benchmarks.operations import time_operations
from benchmarks.scratch import scratch
from tests.support.postgres import NOT_TESTED, PostgresServer, find_package

PAGES = {
    "overview": "/",
    "overview_7d": "/?period=7d",
    "overview_30d": "/?period=30d",
    "sagas": "/sagas",
    "sagas_running": "/sagas?state=running",
    "sagas_failed": "/sagas?state=failed&ended_since=1d",
    "sagas_filtered": "/sagas?state=compensated&definition=order&label=tenant=t7&since=7d",
    "dead_letters": "/dead-letters",
    **{name: f"/{name}" for name in ("holds", "definitions", "participants", "nodes", "audit")},
}
type Figures = tuple[dict[str, float], dict[str, float]]
"""Median milliseconds by query, and by console page."""

BOUND_MS, PAGE_BOUND_MS = 50.0, 300.0
SLACK = 5
"""Timing is noisy, so a run fails only far above the bound."""


async def time_queries(address: str, queries: dict[str, ListSagasRequest], repeats: int) -> dict[str, float]:
    """Return the median latency of each query in milliseconds."""
    found: dict[str, float] = {}
    async with grpc.aio.insecure_channel(address, options=[("grpc.max_receive_message_length", -1)]) as channel:
        sagas = SagaServiceStub(channel)
        for name, query in queries.items():
            times: list[float] = []
            for _ in range(repeats):
                began_s = time.perf_counter()
                await sagas.ListSagas(query)
                times.append((time.perf_counter() - began_s) * 1_000)
            found[name] = statistics.median(times)
    return found


async def time_pages(address: str, repeats: int) -> dict[str, float]:
    """Return the median time to fetch each console page's HTML, in milliseconds, after one warm-up request."""
    found: dict[str, float] = {}
    async with (
        serve_console(Config(coordinator=address, port=0)) as url,
        httpx.AsyncClient(base_url=url, trust_env=False, timeout=60) as client,
    ):
        newest = re.findall(r"/sagas/[\w-]+", (await client.get("/sagas")).text)[0]
        for name, path in (PAGES | {"saga": newest}).items():
            responses = [(await client.get(path)).raise_for_status() for _ in range(repeats + 1)]
            found[name] = statistics.median(each.elapsed.total_seconds() * 1_000 for each in responses[1:])
    return found


async def queries(address: str) -> dict[str, ListSagasRequest]:
    """Build the queries to measure."""
    moment = list_queries.now()
    async with grpc.aio.insecure_channel(address) as channel:
        order = await SagaServiceStub(channel).GetSagaDefinition(GetSagaDefinitionRequest(name="order"))
    requests: dict[str, ListSagasRequest] = {}
    for name, alone in list_queries.singles(moment, order.definition.version).items():
        requests |= dict(list_queries.combined(name, alone, moment))
    return requests | list_queries.hard(moment) | list_queries.overview(moment)


@contextmanager
def server() -> Generator[str | None]:
    """Start an empty PostgreSQL, or yield None if the platform has none."""
    package = find_package()
    if package is None:
        progress(NOT_TESTED)
        yield None
        return
    running = PostgresServer(package)
    try:
        yield running.url(running.create_database())
    finally:
        running.stop()


async def measure(url: str, repeats: int, only: str) -> Figures:
    """Measure one ledger. The names of the queries must match the pattern `only`."""
    async with served(url) as address:
        requests = {name: query for name, query in (await queries(address)).items() if re.search(only, name)}
        await time_queries(address, requests, 1)  # warm the page cache, as on a running ledger
        return await time_queries(address, requests, repeats), await time_pages(address, repeats)


async def measure_sqlite(count: int, repeats: int, only: str) -> Figures:
    """Measure the cached SQLite ledger."""
    return await measure(f"sqlite:///{await cached_sqlite(count)}", repeats, only)


async def measure_postgresql(count: int, repeats: int, only: str) -> Figures:
    """Measure PostgreSQL, if available."""
    with server() as url:
        if url is None:
            return {}, {}
        await create_ledger(url, count)
        return await measure(url, repeats, only)


ON = {"sqlite": measure_sqlite, "postgresql": measure_postgresql}


async def print_operations(database: str, count: int, size: int) -> None:
    """The commands change the ledger, so the cached file cannot serve."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-", dir=scratch()))
        url = f"sqlite:///{folder}/ledger.db" if database == "sqlite" else stack.enter_context(server())
        if url is None:
            return
        await create_ledger(url, count)
        fill_keys(url, 1)
        async with served(url) as address:
            figures = await time_operations(address, size)
    for name, cpu_ms in figures.items():
        print(f"{name}_{database}_cpu_ms={cpu_ms:.0f}")


def main() -> int:
    """Measure and print. Return 1 if a query is far too slow."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sagas", type=int, default=1_001_000, help="how many the ledger has (default 1,001,000)")
    parser.add_argument("--repeats", type=int, default=7, help="requests per query (default 7)")
    parser.add_argument("--databases", nargs="+", choices=ON, default=list(ON), help="which (default both)")
    parser.add_argument("--only", default="", help="a regular expression for the names of queries (default all)")
    parser.add_argument("--operations", action="store_true", help="measure counts, bulk commands, schedules and keys")
    parser.add_argument("--size", type=int, default=500, help="sagas or schedules per bulk operation (default 500)")
    options = parser.parse_args()
    if options.operations:
        for database in options.databases:
            asyncio.run(print_operations(database, options.sagas, options.size))
        return 0

    worst, worst_page, filters = 0.0, 0.0, 0
    for database in options.databases:
        figures, pages = asyncio.run(ON[database](options.sagas, options.repeats, options.only))
        for name, median_ms in figures.items():
            print(f"list_{name}_{database}_ms={median_ms:.1f}")
        for name, median_ms in pages.items():
            print(f"console_{name}_{database}_ms={median_ms:.1f}")
        worst_page = max([worst_page, *pages.values()])
        worst, filters = max(worst, *figures.values(), 0.0), max(filters, len(figures))
    print(f"console: worst_median_ms={worst_page:.1f}")
    print(f"list: filters={filters} worst_median_ms={worst:.1f}")
    return int(worst > BOUND_MS * SLACK or worst_page > PAGE_BOUND_MS * SLACK)


if __name__ == "__main__":
    sys.exit(main())
