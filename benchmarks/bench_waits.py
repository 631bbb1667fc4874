"""`make bench-waits`: measures what saga functions cost while they sleep, and how long waits and questions take."""

from __future__ import annotations

import argparse
import asyncio
import time
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from statistics import mean, median

from amends import Committed, RunningSaga, Saga, Service, testing
from amends.testing import Rehearsal
from benchmarks.limits import functions
from benchmarks.limits.harness import MEMORY_CAP_BYTES, started
from benchmarks.limits.sleepers import query, until
from benchmarks.limits.steps import Work, work
from benchmarks.measuring import Figures, peak_rss_bytes, publish

IDLE_S = 10
REST_S = 0.05
"""Lets the previous run end, so that each measured request is alone."""
SHORT_REPEATS = 5
LEDGER_BYTES = "SELECT page_count * page_size FROM pragma_page_count(), pragma_page_size()"

sleeping_saga = Saga("sleeping", input=functions.Loop, timeout=timedelta(days=2))
sleeping_saga.step("first", work(Work()))
sleeping_saga.sleep("night", timedelta(days=1))


billing = Service("bench.Billing", barrier=False)


@dataclass
class Invoice:
    customer: str
    day: int
    cents: int


@dataclass
class Receipt:
    number: str


@billing.step
async def charge(invoice: Invoice) -> Receipt:
    return Receipt(f"receipt-{invoice.day}")


@billing.saga(timeout=timedelta(days=400))
async def subscription(saga: RunningSaga, days: int) -> None:
    for day in range(days):
        await saga.call(charge(Invoice("ada", day, 100)), compensation=False)
        await saga.sleep("day", timedelta(days=1))


async def sleepers(name: str, saga: Saga, count: int) -> Figures:
    async with started(functions.CASES[0], MEMORY_CAP_BYTES) as trial:
        await functions.add_sleepers(trial, saga, count)
        with trial.measure("sleep", IDLE_S):
            await asyncio.sleep(IDLE_S)
        return {
            f"{name}_cpu_ms_per_s": trial.take_costs()["sleep"] * 1e3,
            f"{name}_rss_mib": peak_rss_bytes(trial.node.process.pid) / 2**20,
            f"{name}_bytes_per_saga": query(trial, LEDGER_BYTES) // count,
        }


async def loop(count: int) -> Figures:
    async with started(functions.CASES[0], MEMORY_CAP_BYTES) as trial:
        await functions.serve(trial)
        await trial.client.run(functions.waiting_loop, functions.Loop(1))

        began_s = time.monotonic()
        end = await trial.client.run(functions.waiting_loop, functions.Loop(count))
        assert isinstance(end, Committed), end
        return {f"loop_{count}_s": time.monotonic() - began_s}


async def questions(count: int) -> Figures:
    """Alternate between a function of three steps, and the first question to a function that is suspended after 20."""
    run_times_s: list[float] = []
    ask_times_s: list[float] = []
    async with started(functions.CASES[0], MEMORY_CAP_BYTES) as trial:
        await functions.serve(trial)
        handles = [await trial.client.start(functions.answering_function(20)) for _ in range(count)]
        await until(trial, "SELECT count(*) FROM intent WHERE step = 'echo-1'", count)

        for handle in handles:
            await asyncio.sleep(REST_S)
            began_s = time.monotonic()
            assert isinstance(await trial.client.run(functions.short_function(3)), Committed)
            run_times_s.append(time.monotonic() - began_s)

            await asyncio.sleep(REST_S)
            began_s = time.monotonic()
            assert await handle.ask(functions.echo, 1, event_id="first") == 1
            ask_times_s.append(time.monotonic() - began_s)

    return {"three_steps_median_ms": median(run_times_s) * 1e3, "ask_median_ms": median(ask_times_s) * 1e3}


async def replayed_waits(count: int) -> Figures:
    """Compare the CPU time of a function that sleeps for a day `count` times with one that does so a tenth as often.

    Each sleep is followed by a replay. A rehearsal runs the real engine and worker on virtual time, but its ledger is
    in memory, so a node's reads of the saga's rows are not counted.

    Other load changes the CPU time of the same work, so the short function runs both before and after the long one.
    """
    async with Rehearsal({"billing": [billing]}) as rehearsal:

        async def cpu_s(days: int) -> float:
            began_s = time.process_time()
            end = await rehearsal.run(subscription(days))
            assert isinstance(end, Committed), end
            return time.process_time() - began_s

        await cpu_s(3)  # a warm-up
        short_times_s = [await cpu_s(count // 10) for _ in range(SHORT_REPEATS)]
        long_s = await cpu_s(count)
        short_times_s += [await cpu_s(count // 10) for _ in range(SHORT_REPEATS)]

    short_s = mean(short_times_s)
    return {
        f"long_waits_{count // 10}_cpu_s": short_s,
        f"long_waits_{count}_cpu_s": long_s,
        "long_waits_growth": long_s / short_s,
    }


async def measure(*, sagas: int, waits: int, asks: int) -> Figures:
    if asks:
        return await questions(asks)

    figures = await sleepers("declared", sleeping_saga, sagas)
    figures |= await sleepers("function", functions.sleeping_function, sagas)
    return figures | await loop(waits // 10) | await loop(waits)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sagas", type=int, default=100_000)
    parser.add_argument("--waits", type=int, default=1_000, help="of the longer loop")
    parser.add_argument("--asks", type=int, default=0, help="time this many questions instead")
    parser.add_argument("--long-waits", type=int, default=0, help="time this many daily waits instead, below 400")
    options = parser.parse_args()

    if options.long_waits:
        figures = testing.run(partial(replayed_waits, options.long_waits))
    else:
        figures = asyncio.run(measure(sagas=options.sagas, waits=options.waits, asks=options.asks))
    publish("bench-waits", figures)


if __name__ == "__main__":
    main()
