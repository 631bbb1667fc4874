"""Sends the bursts, and writes each saga's outcome to `outcomes.json`. Without an address, it embeds a coordinator."""

import argparse
import asyncio
import json
import logging
import math
import time
from pathlib import Path
from typing import NamedTuple

from amends import AmendsError, SagaClient, SagaCompensated, embedded
from tests.verification.soak.application import API_RATE, HOLDS, SALES, Order, pay, theatre

THREADS = 12
"""One step gets this many of the default 16 threads."""
DECLINED_EVERY = 25
BOUND_S = 240
"""How much longer than its ideal a burst may take before its sagas count as unfinished."""


class Burst(NamedTuple):
    """Sagas that start at once. Half are declared, and half are client-driven."""

    size: int
    kind: str
    work_s: float

    @property
    def ideal_s(self) -> float:
        threaded_s = math.ceil(self.size / THREADS) * self.work_s
        return {"sync": threaded_s, "async": self.work_s, "api": self.size / API_RATE}[self.kind]


FULL = (
    Burst(200, "sync", 3),
    Burst(200, "sync", 0.005),
    Burst(200, "async", 0.005),
    Burst(2_000, "sync", 0.5),
    Burst(2_000, "async", 3),
    Burst(100, "api", 0),
)
SHORT = (Burst(64, "sync", 3), Burst(300, "sync", 0.5), Burst(200, "async", 3), Burst(40, "api", 0))


async def sell(client: SagaClient, kind: str, order: Order, *, declared: bool) -> str:
    """Return the name of the saga's outcome, or the client's error."""
    try:
        if declared:
            return type(await client.run(SALES[kind], order, saga_id=order.name)).__name__
        async with client.open(order.name) as saga:
            await saga.call("hold", HOLDS[kind](order))
            await saga.commit(pivot=saga.defer("pay", pay(order)))
    except SagaCompensated:
        return "Compensated"
    except AmendsError as error:
        return repr(error)
    return type(saga.outcome).__name__


async def needing_a_person(client: SagaClient, expected: set[str]) -> set[str]:
    """Return the sagas with a dead letter, once the expected ones have used up their retries."""
    end_s = time.monotonic() + BOUND_S
    while True:
        found = {saga.saga_id async for saga in client.list(attention_required=True)}
        if expected <= found or time.monotonic() > end_s:
            return found
        await asyncio.sleep(1)


async def run(client: SagaClient, bursts: tuple[Burst, ...], mode: str) -> dict[str, tuple[str, str]]:
    """Return each saga's card and outcome."""
    sales: dict[str, tuple[str, asyncio.Task[str]]] = {}

    def start(kind: str, work_s: float, card: str) -> asyncio.Task[str]:
        order = Order(f"sale-{len(sales)}", work_s, card)
        task = asyncio.create_task(sell(client, kind, order, declared=len(sales) % 2 == 0))
        sales[order.name] = card, task
        return task

    for _ in range(4):
        start("sync", 0, "unknown")
    buggy = set(sales)
    for burst in bursts:
        began_s = time.monotonic()
        cards = ["good" if n % DECLINED_EVERY else "declined" for n in range(burst.size)]
        await asyncio.wait([start(burst.kind, burst.work_s, card) for card in cards], timeout=burst.ideal_s + BOUND_S)
        took_s = time.monotonic() - began_s
        print(
            f"{mode}: {burst.size:>4} x {burst.kind:<5} {burst.work_s:>5g} s  took={took_s:.1f}s "
            f"ideal={burst.ideal_s:.2f}s ratio={took_s / burst.ideal_s:.2f}",
            flush=True,
        )
    stuck = await needing_a_person(client, buggy)
    outcomes = {}
    for name, (card, task) in sales.items():
        outcomes[name] = card, "DeadLetter" if name in stuck else task.result() if task.done() else "Unfinished"
        task.cancel()
    return outcomes


async def main(data: Path, address: str, bursts: tuple[Burst, ...]) -> None:
    opened = SagaClient(address) if address else embedded(f"sqlite:///{data}/ledger.db", services=[theatre])
    async with opened as client:
        outcomes = await run(client, bursts, data.name)
    (data / "outcomes.json").write_text(json.dumps(outcomes))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--coordinator", default="")
    parser.add_argument("--short", action="store_true")
    options = parser.parse_args()
    logging.basicConfig()
    asyncio.run(main(options.data, options.coordinator, SHORT if options.short else FULL))
