"""`make bench-list`: median `ListSagas` latency over gRPC with a million sagas, on both databases.

Each filter runs alone and combined with state and time. The SQLite file is cached in `.bench`; PostgreSQL is temporary.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import time
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta
from pathlib import Path

import grpc

from amends import Saga
from amends.v1.registry_service_pb2_grpc import RegistryServiceStub
from amends.v1.saga_service_pb2 import GetSagaDefinitionRequest, ListSagasRequest, RegisterSagaDefinitionRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from amends_coordinator.ledger.factory import upgrade
from benchmarks import list_questions, list_rows
from benchmarks.list_fill import fill
from benchmarks.load import Do, Undo
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.postgres import NOT_TESTED, PostgresServer, find_package
from tests.support.scenarios.coordinator import announcement
from tests.support.scenarios.processes import coordinator

BOUND_MS = 50.0
SLACK = 5
"""Timing is noisy, so a run fails only far above the bound."""

FOLDER = Path(__file__).resolve().parents[1] / ".bench"


def definition(name: str, number: int) -> Saga[ScenarioInput, None]:
    """One version of a definition. Orders and payments name their participant, the others are served by any."""
    saga = Saga(name, input=ScenarioInput, timeout=timedelta(minutes=5 + number))
    participant = list_questions.BY_NAME if name in ("order", "payment") else ""
    step = saga.step("first", Do(name=name, amount=saga.input.amount), participant=participant)
    step.compensated_by(Undo(effect_id=step.response.effect_id, name=name))
    return saga


async def register(address: str) -> None:
    """Register every version of every definition, oldest first, and a participant that serves all of them."""
    async with grpc.aio.insecure_channel(address) as channel:
        sagas = SagaServiceStub(channel)
        for number in range(list_rows.VERSIONS):
            for name in list_rows.NAMES:
                message = definition(name, number).definition()
                await sagas.RegisterSagaDefinition(RegisterSagaDefinitionRequest(definition=message))
        await RegistryServiceStub(channel).RegisterParticipant(announcement(list_questions.BY_SERVICE, "127.0.0.1:9"))


@asynccontextmanager
async def served(folder: Path, url: str) -> AsyncGenerator[str]:
    """Run a coordinator process on the ledger and yield its address."""
    process = coordinator(folder, AMENDS_LEDGER_URL=url, AMENDS_LOG_LEVEL="warning", AMENDS_SWEEP_INTERVAL_S="1")
    await process.start()
    try:
        yield process.address
    finally:
        await process.stop()


async def create_ledger(folder: Path, url: str, count: int) -> None:
    """Create a ledger with `count` sagas."""
    upgrade(url)
    async with served(folder, url) as address:
        await register(address)
    fill(url, count, progress)


async def time_queries(address: str, queries: dict[str, ListSagasRequest], repeats: int) -> dict[str, float]:
    """Return the median latency of each query in milliseconds."""
    found: dict[str, float] = {}
    async with grpc.aio.insecure_channel(address, options=[("grpc.max_receive_message_length", -1)]) as channel:
        sagas = SagaServiceStub(channel)
        for name, question in queries.items():
            times: list[float] = []
            for _ in range(repeats):
                began_s = time.perf_counter()
                await sagas.ListSagas(question)
                times.append((time.perf_counter() - began_s) * 1_000)
            found[name] = statistics.median(times)
    return found


async def queries(address: str) -> dict[str, ListSagasRequest]:
    """Build the queries to measure."""
    moment = list_questions.now()
    async with grpc.aio.insecure_channel(address) as channel:
        order = await SagaServiceStub(channel).GetSagaDefinition(GetSagaDefinitionRequest(name="order"))
    requests: dict[str, ListSagasRequest] = {}
    for name, alone in list_questions.singles(moment, order.definition.version).items():
        requests |= dict(list_questions.combined(name, alone, moment))
    return requests | list_questions.hard(moment)


def progress(message: str) -> None:
    """Print a progress message."""
    print(message, file=sys.stderr, flush=True)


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


async def measure(folder: Path, url: str, repeats: int) -> dict[str, float]:
    """Measure one ledger."""
    async with served(folder, url) as address:
        requests = await queries(address)
        await time_queries(address, requests, 1)  # warm the page cache, as on a running ledger
        return await time_queries(address, requests, repeats)


async def measure_sqlite(count: int, repeats: int) -> dict[str, float]:
    """Measure the cached SQLite ledger."""
    FOLDER.mkdir(exist_ok=True)
    file = FOLDER / f"list-{count}.sqlite3"
    if not file.exists():
        unfinished = file.with_suffix(".unfinished")
        unfinished.unlink(missing_ok=True)
        await create_ledger(FOLDER, f"sqlite:///{unfinished}", count)
        unfinished.rename(file)
    upgrade(f"sqlite:///{file}")  # the cached file may have an older schema
    return await measure(FOLDER, f"sqlite:///{file}", repeats)


async def measure_postgresql(count: int, repeats: int) -> dict[str, float]:
    """Measure PostgreSQL, if available."""
    with server() as url:
        if url is None:
            return {}
        await create_ledger(FOLDER, url, count)
        return await measure(FOLDER, url, repeats)


ON = {"sqlite": measure_sqlite, "postgresql": measure_postgresql}


def main() -> int:
    """Measure and print. Return 1 if a query is far too slow."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sagas", type=int, default=1_001_000, help="how many the ledger has (default 1,001,000)")
    parser.add_argument("--repeats", type=int, default=7, help="requests per query (default 7)")
    parser.add_argument("--databases", nargs="+", choices=ON, default=list(ON), help="which (default both)")
    options = parser.parse_args()
    worst, filters = 0.0, 0
    for database in options.databases:
        figures = asyncio.run(ON[database](options.sagas, options.repeats))
        for name, median_ms in figures.items():
            print(f"list_{name}_{database}_ms={median_ms:.1f}")
        worst, filters = max(worst, *figures.values(), 0.0), max(filters, len(figures))
    print(f"list: filters={filters} worst_median_ms={worst:.1f}")
    return int(worst > BOUND_MS * SLACK)


if __name__ == "__main__":
    sys.exit(main())
