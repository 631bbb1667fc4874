"""`make bench-waits`: measures what saga functions cost while they sleep, and how long waits and questions take."""

from __future__ import annotations

import argparse
import asyncio
import time
from datetime import timedelta
from statistics import median

from amends import Committed, RunningSaga, Saga, Service, Signal
from benchmarks.limits import functions
from benchmarks.limits.harness import MEMORY_CAP_BYTES, started
from benchmarks.limits.sleepers import query, until
from benchmarks.limits.steps import Work, work
from benchmarks.measuring import Figures, peak_rss_bytes, publish

IDLE_S = 10
REST_S = 0.05
"""Lets the previous run end, so that each measured request is alone."""
LEDGER_BYTES = "SELECT page_count * page_size FROM pragma_page_count(), pragma_page_size()"

sleeping_saga = Saga("sleeping", input=functions.Loop, timeout=timedelta(days=2))
sleeping_saga.step("first", work(Work()))
sleeping_saga.sleep("night", timedelta(days=1))


subscriptions = Service("bench.Subscriptions")
renewed = Signal("renewed")


@subscriptions.saga(timeout=timedelta(days=1), signals=[renewed], concurrency=1)
async def subscription(saga: RunningSaga, renewals: int) -> None:
    """Its run fills the worker, so it never stays in memory. Each wait is followed by a replay, as a long one is."""
    for _ in range(renewals):
        await saga.receive(renewed)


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
    """Compare the CPU time of a function that has `count` long waits with that of one that has a tenth as many.

    The signals follow each other within `KEEP_S`, so the node finds most of the saga's rows in its cache.
    """
    node_s: dict[int, float] = {}
    own_s: dict[int, float] = {}  # of the worker and the client
    async with started(functions.CASES[0], MEMORY_CAP_BYTES) as trial:
        await trial.serve(subscriptions)
        for renewals in (1, count // 10, count):  # The first is a warm-up.
            began_s = time.process_time()
            with trial.measure("waits", 1):
                handle = await trial.client.start(subscription(renewals))
                for number in range(renewals):
                    await asyncio.sleep(REST_S)
                    await handle.signal(renewed, event_id=str(number))
                assert isinstance(await handle.wait(), Committed)
            own_s[renewals] = time.process_time() - began_s
            node_s[renewals] = trial.take_costs()["waits"]

    return {
        f"long_waits_{count}_node_cpu_s": node_s[count],
        f"long_waits_{count}_worker_cpu_s": own_s[count],
        "long_waits_growth": (node_s[count] + own_s[count]) / (node_s[count // 10] + own_s[count // 10]),
    }


async def measure(*, sagas: int, waits: int, asks: int, long_waits: int) -> Figures:
    if long_waits:
        return await replayed_waits(long_waits)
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
    parser.add_argument("--long-waits", type=int, default=0, help="time a function with this many long waits instead")
    publish("bench-waits", asyncio.run(measure(**vars(parser.parse_args()))))


if __name__ == "__main__":
    main()
