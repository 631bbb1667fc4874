"""Starves the worker, the node and PostgreSQL in turn, by stopping and continuing their processes.

A starved process runs for a tenth of the time. The stops have random lengths around a mean, which grows from round to
round until they outlast a call's timeout and the node's lease. In the round `machine`, all three starve
independently.

A declared saga and a saga function make the same two calls, and take turns with 64 sagas in flight. `--short` runs
them together, and has one stop of each process that outlasts a call's timeout. That stop sets its latencies.

The run fails unless every saga commits. These figures depend on the machine, and are only printed:

* `per_s`: the sagas that ended per second of starvation.
* `p99_s`: the latency that only the slowest 1% exceed.
* `drain_s`: how long the last sagas needed once the process ran freely again.
* `repeated_calls`, `repeated_launches`: the attempts after the first. A function is also launched again if it has
  suspended for a slow step. A call that its worker turns away is taken back, and so is not counted.
* `p99_ratio`: the functions' `p99_s` divided by that of the declared sagas, in the worst round. The aim is at most 2.
"""

import asyncio
import itertools
import os
import random
import shutil
import signal
import statistics
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path

from amends import AmendsError, SagaClient
from amends._protocol.saga_functions import LAUNCH_STEP
from amends_coordinator.ledger.factory import upgrade
from tests.support.postgres import NOT_TESTED, PostgresServer, find_package
from tests.support.processes import spawn_async
from tests.support.scenarios.processes import Process
from tests.verification.soak.application import SALES, Booking, Order, book
from tests.verification.soak.load import BOUND_S

FORMS = ("declared", "function")
IN_FLIGHT = 64
RUNNING_SHARE = 0.1
MEAN_STOPS_S = (0.2, 2.0, 8.0)
ROUND_S = 20
SHORT_STOPS_S = (0.2, 0.2, 0.2, 5.3)
SEED = 1

type Freezer = Callable[[], AbstractContextManager[None]]


@contextmanager
def frozen(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


async def starve(freeze: Freezer, stops_s: Iterable[float]) -> None:
    for stop_s in stops_s:
        await asyncio.sleep(stop_s * RUNNING_SHARE / (1 - RUNNING_SHARE))
        with freeze():
            await asyncio.sleep(stop_s)


def draw_stops_s(chance: random.Random, mean_s: float) -> list[float]:
    """Lengths that vary cannot fall into step with a timer."""
    return [chance.uniform(0.5, 1.5) * mean_s for _ in range(max(3, round(ROUND_S / mean_s)))]


@dataclass
class Deployment:
    """The running processes by name, and the outcome of each saga so far."""

    client: SagaClient
    freezers: dict[str, Freezer]
    count_repeats: Callable[[], Counter[str]]
    outcomes: dict[str, str] = field(default_factory=dict)

    async def sell(self, form: str) -> float:
        """Run one saga and return its latency."""
        order = Order(f"{form}-{len(self.outcomes)}", 0, "good")
        saga, given = (book, Booking(order, None)) if form == "function" else (SALES["async"], order)
        self.outcomes[order.name] = "Unfinished"

        began_s = time.monotonic()
        try:
            outcome = await self.client.run(saga, given, saga_id=order.name, wait_timeout=timedelta(seconds=BOUND_S))
        except AmendsError as error:
            outcome = error
        self.outcomes[order.name] = type(outcome).__name__
        return time.monotonic() - began_s

    async def run_round(
        self, title: str, forms: Sequence[str], stops_s: dict[str, Sequence[float]]
    ) -> dict[str, float]:
        """Keep sagas in flight while the named processes starve. Print the figures, and return each form's `p99_s`."""
        latencies_s = {form: [] for form in forms}
        earlier_repeats = self.count_repeats()
        starving = asyncio.gather(*(starve(self.freezers[name], stops) for name, stops in stops_s.items()))

        async def keep_selling(form: str) -> None:
            while not starving.done():
                latencies_s[form].append(await self.sell(form))

        began_s = time.monotonic()
        async with asyncio.TaskGroup() as sellers:
            for form in itertools.islice(itertools.cycle(forms), IN_FLIGHT):
                sellers.create_task(keep_selling(form))
            await starving
            starved_s = time.monotonic() - began_s
        drain_s = time.monotonic() - began_s - starved_s

        p99_s = {form: statistics.quantiles(latencies_s[form], n=100, method="inclusive")[-1] for form in forms}
        repeats = self.count_repeats() - earlier_repeats
        for form in forms:
            per_s = (len(latencies_s[form]) - IN_FLIGHT / len(forms)) / starved_s
            print(f"{title}: {form} {per_s=:.1f} p99_s={p99_s[form]:.1f}", end="  ")
        print(f"{drain_s=:.1f} repeated_calls={repeats['calls']} repeated_launches={repeats['launches']}", flush=True)
        return p99_s


def count_repeats(postgres: PostgresServer, database: str) -> Counter[str]:
    query = "SELECT CASE step WHEN %s THEN 'launches' ELSE 'calls' END, sum(attempt - 1) FROM intent GROUP BY 1"
    with closing(postgres.connect(database)) as ledger:
        return Counter(dict(ledger.execute(query, [LAUNCH_STEP]).fetchall()))


@asynccontextmanager
async def deploy(data: Path, package: Path) -> AsyncIterator[Deployment]:
    """Start the processes, and yield after a first saga of each form."""
    async with AsyncExitStack() as stack:
        postgres = PostgresServer(package)
        stack.callback(postgres.stop)
        database = postgres.create_database()
        upgrade(postgres.url(database))

        settings = {"AMENDS_LEDGER_URL": postgres.url(database), "AMENDS_PORT": "0"}
        node = Process(["amends_coordinator"], settings, data / "coordinator.log")
        await node.start()
        stack.push_async_callback(node.kill)

        log = stack.enter_context((data / "worker.log").open("w"))
        command = sys.executable, "-m", f"{__package__}.application", node.address
        environment = {**os.environ, "SOAK_RUNS": str(data / "runs.txt")}
        worker = await stack.enter_async_context(spawn_async(*command, env=environment, stderr=log))

        client = await stack.enter_async_context(SagaClient(node.address))
        freezers = {
            "worker": partial(frozen, worker.pid),
            "node": partial(frozen, node.pid),
            "database": postgres.frozen,
        }
        deployment = Deployment(client, freezers, partial(count_repeats, postgres, database))
        for form in FORMS:
            await deployment.sell(form)
        yield deployment


async def short_rounds(deployment: Deployment) -> list[dict[str, float]]:
    return [await deployment.run_round(name, FORMS, {name: SHORT_STOPS_S}) for name in deployment.freezers]


async def full_rounds(deployment: Deployment) -> list[dict[str, float]]:
    chance = random.Random(SEED)
    victims = {name: [name] for name in deployment.freezers} | {"machine": list(deployment.freezers)}
    rounds = []
    for mean_s, (title, names) in itertools.product(MEAN_STOPS_S, victims.items()):
        if len(names) > 1 and mean_s > MEAN_STOPS_S[0]:
            continue  # A request would then need minutes to find each process running in turn.

        stops_s = {name: draw_stops_s(chance, mean_s) for name in names}
        p99_s = {}
        for form in FORMS:
            p99_s |= await deployment.run_round(f"{title}, stops of {mean_s} s", [form], stops_s)
        rounds.append(p99_s)
    return rounds


async def main(data: Path, *, short: bool) -> int:
    package = find_package()
    if package is None:
        print(f"starvation: {NOT_TESTED}")
        return 1
    shutil.rmtree(data, ignore_errors=True)
    await asyncio.to_thread(data.mkdir, parents=True)
    async with deploy(data, package) as deployment:
        rounds = await (short_rounds if short else full_rounds)(deployment)

    wrong = [f"{name}: {outcome}" for name, outcome in deployment.outcomes.items() if outcome != "Committed"]
    if wrong:
        print(f"starvation: {len(wrong)} sagas have not committed; the logs are in {data}", *wrong[:5], sep="\n  ")
    p99_ratio = max(p99_s["function"] / p99_s["declared"] for p99_s in rounds)
    print(f"starvation: sagas={len(deployment.outcomes)} uncommitted={len(wrong)} {p99_ratio=:.1f}")
    return int(bool(wrong))
