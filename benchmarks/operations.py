"""The operations of `make bench-list ARGS=--operations`, each through the client, the CLI and the console.

Counts and previews read the filled ledger. The commands change real saga functions, which a worker in this process runs
beside it. A figure is the CPU time of all processes. That of the CLI includes its start, which `start_cli` shows.
"""

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import asdict, dataclass, field
from datetime import date, timedelta
from functools import partial
from itertools import batched

import httpx

from amends import ParticipantServer, Rejected, RunningSaga, SagaClient, Schedule, Service, Signal
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from benchmarks.measuring import Figures, family, own_cpu_s, progress
from tests.support.waiting import pause

AT_ONCE = 50
BOUND_S = 600
POLL_S = 0.5

depot = Service("operations.Depot", barrier=False)
scan = Signal("scan", str)
corrected_ids: set[str] = set()


@depot.step(read_only=True)
async def check_address(parcel_id: str) -> None:
    if parcel_id not in corrected_ids:
        raise Rejected("unknown street", reason="ADDRESS")


@depot.saga(timeout=timedelta(days=1), repair_timeout=timedelta(days=1), signals=[scan])
async def parcel(saga: RunningSaga, parcel_id: str) -> None:
    await saga.call(check_address(parcel_id))
    await saga.receive(scan, key=parcel_id)


@depot.saga(timeout=timedelta(hours=1))
async def report(saga: RunningSaga, customer: str, day: date) -> None:
    await saga.call(check_address(f"{customer} {day}"))


def used_s() -> float:
    """Return the CPU time of this process, of the node and PostgreSQL, and of the commands that have ended."""
    times = os.times()
    return sum(map(own_cpu_s, family(os.getpid()))) + times.children_user + times.children_system


async def for_each(values: Iterable[str], call: Callable[[str], Awaitable[object]]) -> None:
    for part in batched(values, AT_ONCE, strict=False):
        await asyncio.gather(*map(call, part))


@dataclass
class Operator:
    """The three interfaces to one node. `size` is the number of sagas or schedules that a command changes."""

    address: str
    client: SagaClient
    console: httpx.AsyncClient
    size: int
    figures: Figures = field(default_factory=dict)

    async def timed(self, name: str, *parts: Awaitable[object]) -> None:
        before_s = used_s()
        began_s = time.monotonic()
        for part in parts:
            await part
        self.figures[name] = (used_s() - before_s) * 1e3
        progress(f"{name}: {self.figures[name]:.0f} CPU ms in {time.monotonic() - began_s:.2f} s")

    async def command(self, name: str, arguments: str) -> None:
        await self.timed(f"{name}_cli", self.run(arguments))

    async def page(self, name: str, path: str) -> None:
        """The first request compiles the page's templates."""
        (await self.console.get(path)).raise_for_status()
        await self.timed(f"{name}_console", self.console.get(path))

    async def run(self, arguments: str) -> None:
        environment = {**os.environ, "AMENDS_COORDINATOR": self.address}
        pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.STDOUT}
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "amends.cli", *arguments.split(), env=environment, **pipes
        )
        output, _ = await process.communicate()
        if process.returncode:
            raise RuntimeError(f"`amends {arguments}` failed:\n{output.decode()[-2_000:]}")

    async def start_stopped(self, batch: str) -> list[str]:
        """Start a batch of sagas, and return their ids once each has stopped at its first step."""
        ids = [f"{batch}-{number}" for number in range(self.size)]
        await for_each(ids, lambda each: self.client.start(parcel(each), saga_id=each, labels={"batch": batch}))
        await self.until(batch, attention_required=self.size)
        return ids

    async def until(self, batch: str, **expected: int) -> None:
        async with asyncio.timeout(BOUND_S):
            while not expected.items() <= asdict(await self.client.count(labels={"batch": batch})).items():
                await pause(POLL_S)

    async def find(self, key: str) -> list[str]:
        return [saga.saga_id async for saga in self.client.list(key=key)]

    async def until_waiting(self, key: str) -> None:
        async with asyncio.timeout(BOUND_S):
            while not await self.find(key):
                await pause(POLL_S)


async def time_counts(operator: Operator) -> None:
    client = operator.client
    await operator.timed("count_tenant_client", client.count(labels={"tenant": "t31"}))
    await operator.command("count_tenant", "saga count --label tenant=t32")
    await operator.page("count_tenant", "/sagas?label=tenant=t33")
    await operator.timed("count_orders_client", client.count(definition="order"))
    await operator.command("count_orders", "saga count --definition order")
    await operator.page("count_orders", "/sagas?definition=order")
    await operator.timed("count_reason_client", client.count(failure_reason="NO_USER"))
    await operator.timed("count_two_labels_client", client.count(labels={"env": "production", "tenant": "t34"}))

    await operator.command("preview_abort", "saga abort --definition order --dry-run --reason benchmark")
    await operator.page("preview_abort", "/aborts/new?definition=order")


async def time_schedules(operator: Operator) -> None:
    yearly = Schedule(f"0 8 1 {(time.gmtime().tm_mon + 5) % 12 + 1} *", zone="Asia/Tokyo")  # No tick comes in a run.
    keys = [f"customer-{number}" for number in range(operator.size)]
    put = partial(operator.client.put_schedule, report, schedule=yearly)
    await operator.timed("put_schedules_client", for_each(keys, put))
    await operator.timed("put_same_schedules_client", for_each(keys, put))

    await operator.command("schedules", "schedule list")
    await operator.page("schedules", "/schedules")
    await operator.command("schedule_keys", "schedule list report --keys")
    await operator.page("schedule_keys", "/schedules?name=report")


async def time_repairs(operator: Operator) -> None:
    """Each command includes the work that it causes, such as the rollbacks."""
    client = operator.client
    first_ids = await operator.start_stopped("first")
    second_ids = await operator.start_stopped("second")
    await operator.command("preview_letters", "deadletter retry-all --dry-run --reason benchmark")
    await operator.page("preview_letters", "/dead-letters/retry")
    await operator.page("preview_retry", "/retries/new?definition=parcel")

    corrected_ids.update(first_ids, second_ids)
    retries = for_each(first_ids, partial(client.retry, reason="benchmark"))
    await operator.timed("retry_client", retries, operator.until_waiting(first_ids[-1]))
    await operator.command("retry", "saga retry --label batch=second --rate 1000 --reason benchmark")

    await operator.timed("key_client", operator.find(first_ids[0]))
    await operator.timed("unknown_key_client", operator.find("TRK-1"))
    await operator.command("key", f"saga list --key {first_ids[1]}")
    await operator.page("key", f"/sagas?id={first_ids[2]}")

    rolled_back = partial(operator.until, compensated=operator.size)
    await operator.timed("abort_client", client.abort_all(labels={"batch": "first"}), rolled_back("first"))
    aborts = operator.run("saga abort --label batch=second --yes --reason benchmark")
    await operator.timed("abort_cli", aborts, rolled_back("second"))


async def time_operations(address: str, size: int) -> Figures:
    """Return the CPU milliseconds of each operation. This changes the ledger."""
    corrected_ids.clear()
    worker = ParticipantServer("depot", coordinator=address)
    worker.add(depot)
    async with (
        worker,
        SagaClient(address) as client,
        serve_console(Config(coordinator=address, port=0)) as url,
        httpx.AsyncClient(base_url=url, trust_env=False, timeout=BOUND_S, follow_redirects=True) as console,
    ):
        await worker.announced()
        operator = Operator(address, client, console, size)
        await operator.command("start", "saga list --definition nothing")
        for part in (time_counts, time_repairs, time_schedules):
            await part(operator)
    return operator.figures
