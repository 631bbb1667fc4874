"""Queues mails behind a rate, runs sales beside them, and kills the coordinator (S13).

The mails are `at_most_once`, and the sales use another service of the same participant. The run measures for 30 s
before the kill, and again after the restart. `--short` queues 5,500 mails, which is more than a participant's quota.

* `doubted`: parked calls that no handler received. The aim is at most 2.
* `idle_writes_per_s`: ledger writes for mails that were still unsent after the measurement. The aim is at most 2.
* `slowdown`: the sales' median latency, divided by that on a second coordinator and participant without a backlog. The
  two take turns, so the machine's noise affects both. The aim is at most 1.2.
* `peak_mb`: the coordinator's peak resident memory. The aim is at most 250.

The run fails if one of the first two misses its aim, a mail is sent twice, a saga ends wrongly, or the backlog stops
draining. The other two are only printed.
"""

import asyncio
import os
import shutil
import sqlite3
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

import psutil

from amends import SagaClient
from tests.support.processes import spawn_async
from tests.support.scenarios.processes import Process
from tests.support.waiting import eventually
from tests.verification.soak.application import MAIL, Order
from tests.verification.soak.audit import Mail, audit, audit_backlog, idle_writes, sent_mails
from tests.verification.soak.load import BOUND_S, sell

FULL = (100_000, 30)
SHORT = (5_500, 15)
"""The number of mails, and the seconds of each measurement.

When a measurement ends, up to 13 unsent mails have moved to the head of the queue, with two writes each. That cost
does not grow with time, so a measurement under 13 s would mistake it for a rate above the aim.
"""
MAX_DOUBTED = 2
MAX_IDLE_WRITES_PER_S = 2
PARALLEL_STARTS = 200
SETTLING_MAILS = 15
"""A measurement begins after this many more mails, so that it excludes the writes of the starts and of the recovery."""


@dataclass
class Deployment:
    """A coordinator, a participant and a client, with the outcome and latency of each sale."""

    data: Path
    coordinator: Process
    client: SagaClient
    outcomes: dict[str, tuple[str, str]] = field(default_factory=dict)
    latencies_s: list[float] = field(default_factory=list)
    peak_bytes: int = 0

    def runs(self) -> str:
        return (self.data / "runs.txt").read_text()

    def sent(self) -> Counter[str]:
        return sent_mails(self.runs())

    def mails(self) -> dict[str, Mail]:
        """Read the ledger directly, because listing the sagas would load the coordinator that is measured."""
        query = "SELECT id, state, attention_required, version FROM saga WHERE definition_name = ?"
        with closing(sqlite3.connect(f"file:{self.data}/ledger.db?mode=ro", uri=True)) as ledger:
            return {name: Mail(*row) for name, *row in ledger.execute(query, [MAIL.name])}

    async def queue(self, names: list[str]) -> None:
        remaining = iter(names)

        async def start_each() -> None:
            for name in remaining:
                await self.client.start(MAIL, Order(name, 0, "good"), saga_id=name)

        await asyncio.gather(*(start_each() for _ in range(PARALLEL_STARTS)))

    async def drain_some(self) -> None:
        goal = len(self.sent()) + SETTLING_MAILS
        await eventually(lambda: len(self.sent()) >= goal, what="the backlog drains further", bound_s=BOUND_S)

    async def sell(self) -> float:
        """Run one sale and return its latency."""
        order = Order(f"sale-{len(self.outcomes)}", 0, "good")
        outcome = "Unfinished"
        began_s = time.monotonic()
        with suppress(TimeoutError):
            outcome = await asyncio.wait_for(sell(self.client, "async", order, declared=True), BOUND_S)
        self.outcomes[order.name] = order.card, outcome
        return time.monotonic() - began_s

    async def watch_memory(self) -> None:
        while True:
            with suppress(psutil.NoSuchProcess):
                self.peak_bytes = max(self.peak_bytes, psutil.Process(self.coordinator.pid).memory_info().rss)
            await asyncio.sleep(0.25)


@asynccontextmanager
async def deploy(data: Path) -> AsyncIterator[Deployment]:
    """Start the processes, and yield after a first sale."""
    await asyncio.to_thread(data.mkdir, parents=True)
    settings = {"AMENDS_LEDGER_URL": f"sqlite:///{data}/ledger.db", "AMENDS_PORT": "{port}"}
    coordinator = Process(["amends_coordinator"], settings, data / "coordinator.log")
    async with AsyncExitStack() as stack:
        await coordinator.start()
        stack.push_async_callback(coordinator.kill)
        log = stack.enter_context((data / "participant.log").open("w"))
        command = sys.executable, "-m", f"{__package__}.application", coordinator.address
        environment = {**os.environ, "SOAK_RUNS": str(data / "runs.txt")}
        await stack.enter_async_context(spawn_async(*command, env=environment, stderr=log))
        deployment = Deployment(data, coordinator, await stack.enter_async_context(SagaClient(coordinator.address)))
        stack.callback(asyncio.create_task(deployment.watch_memory()).cancel)
        await deployment.sell()
        yield deployment


async def measure(loaded: Deployment, control: Deployment, duration_s: float) -> float:
    """Time sales on both deployments in turn, so that noise affects both. Return the idle writes per second."""
    await loaded.drain_some()
    before = loaded.mails()
    began_s = time.monotonic()
    while time.monotonic() < began_s + duration_s:
        for deployment in (loaded, control):
            deployment.latencies_s.append(await deployment.sell())
            await asyncio.sleep(0.02)
    took_s = time.monotonic() - began_s
    return idle_writes(before, loaded.mails(), loaded.sent()) / took_s


async def main(data: Path, *, short: bool) -> int:
    size, duration_s = SHORT if short else FULL
    names = [f"mail-{number}" for number in range(size)]
    shutil.rmtree(data, ignore_errors=True)
    async with deploy(data / "loaded") as loaded, deploy(data / "control") as control:
        began_s = time.monotonic()
        await loaded.queue(names)
        print(f"backlog: queued {size} mails in {time.monotonic() - began_s:.1f}s", flush=True)
        idle_before = await measure(loaded, control, duration_s)
        await loaded.coordinator.kill()
        await loaded.coordinator.start()
        sent_before_restart = loaded.sent()
        idle_after = await measure(loaded, control, duration_s)
        await loaded.coordinator.stop()
    doubted, wrong = audit_backlog(names, loaded.mails(), loaded.sent(), sent_before_restart)
    for deployment in (loaded, control):
        figures, wrong_sales = audit(deployment.outcomes, deployment.runs(), log="")
        wrong += wrong_sales
        if figures["repeated"]:
            wrong.append(f"handlers repeated {figures['repeated']} calls")
    if wrong:
        print(f"backlog: {len(wrong)} results are wrong; the logs are in {data}", *wrong[:5], sep="\n  ")
    idle = (idle_before + idle_after) / 2
    beside_s = median(loaded.latencies_s)
    alone_s = median(control.latencies_s)
    print(f"backlog: sent={len(loaded.sent())} idle writes: before_kill={idle_before:.1f}/s after={idle_after:.1f}/s")
    print(
        f"backlog: sales={len(loaded.latencies_s)} alone={alone_s * 1e3:.1f}ms beside={beside_s * 1e3:.1f}ms "
        f"slowest={max(loaded.latencies_s) * 1e3:.0f}ms"
    )
    print(
        f"backlog: sagas={size} doubted={doubted} idle_writes_per_s={idle:.1f} "
        f"slowdown={beside_s / alone_s:.2f} peak_mb={loaded.peak_bytes / 1e6:.0f}"
    )
    return int(bool(wrong) or doubted > MAX_DOUBTED or idle > MAX_IDLE_WRITES_PER_S)
