"""`make bench-cost`: counts what one three-step saga costs, and fails if a count has risen above its recorded value.

Wall time on a shared machine hides a change of 3%, and a count does not. Counts still vary a little, because timing
decides how many sagas share a ledger write or a stream message. Each case therefore reports its cheapest round. It
also reports the statements of a lone saga, which shares no write.

The statements of saga functions with 16 in flight vary by a fifth between runs, so they have no record.
`lone_statements` is the cheapest of three sagas that run alone, and does not depend on the machine's load. The
coordinator sweeps only every 60 s and renews its lease every 20 s, so that those statements stay out of the counts.

Other programs' load breaks up the batches, and so raises every other count. The benchmark measures that load. On a busy
machine, it fails only for an excess that the load cannot explain, and says which counts it could not judge.

A record moves with every change that is accepted, so small additions can add up unseen. The last table therefore has
the previous release's counts beside today's.
"""

import argparse
import asyncio
import json
import logging
import os
import re
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from unittest.mock import patch

import psutil

from amends._steps.limits import limiter
from amends_coordinator.calls import backpressure
from amends_coordinator.engine.execution import executor, saga_writer
from benchmarks import transactions
from benchmarks.checkouts import PREVIOUS_VERSION, checkout_of, source_argument
from benchmarks.counter import ProcessCounter, check_names
from benchmarks.function_worker import dataclass_function, function
from benchmarks.load import client_driven, declared
from benchmarks.measuring import Figures, OneOrder, publish
from benchmarks.scratch import scratch
from benchmarks.testbed import Testbed, running
from tests.support.release import python_path

ORDERS = {
    "declared": declared,
    "client_driven": client_driven,
    "function": function,
    "dataclass_function": dataclass_function,
}
TRANSACTIONS = {
    "transactions": transactions.new_order,
    "queued_calls": transactions.new_order,
    "nested_items": transactions.new_large_order,
    "failed_attempt": transactions.new_retried_order,
}
CASES = (*ORDERS, "embedded", *TRANSACTIONS)
RECORD = Path(__file__).with_name("recorded_cost.json")
PREVIOUS_RECORD = Path(__file__).with_name("previous_cost.json")
MARGIN = 0.1
"""How far a count of bytecodes may exceed its record. Runs on an idle machine differ by about 2%."""
TRAFFIC_MARGIN = 1.0
"""How many more statements or messages a saga may need. Batches share them, so a small count can double by chance."""
BUSY_SHARE = 0.15
"""The machine is busy if other programs use more than this share of its processor time."""
BUSY_FACTOR = 3
"""On a busy machine, the margins of the counts that depend on timing are this many times as wide."""
UNRECORDED = {f"{case}_statements" for case in ("function", "dataclass_function", *TRANSACTIONS)}
"""Timing decides how many saga functions share a write, so these counts vary by more than their margin."""
WAVES = 4
"""Each round starts this many groups of sagas, one after the other."""
LONE_SAGAS = 3
"""This many sagas run alone after the rounds. The cheapest counts, because a heartbeat may fall into another."""
SETTINGS = {"sweep_interval_s": 60, "heartbeat_interval_s": 20, "lease_ttl_s": 60}
"""Counting slows a saga so much that the statements of a coordinator's timers would be part of its cost."""
THREADS = 16
FEW_THREADS = 4
"""The pool of `queued_calls`, in which most calls find no free thread."""
LAYER = re.compile(r"/(amends_coordinator|sdk/amends)/(\w+)[\w/]*\.py$")


def layer_of(file: str) -> str:
    """Return the package of amends that has a file, or `libraries`."""
    if found := LAYER.search(file):
        return found[2] if found[1] == "amends_coordinator" else f"sdk_{found[2].lstrip('_')}"
    return "benchmark" if "/benchmarks/" in file else "libraries"


async def totals_of(pids: Sequence[int], folder: Path) -> Counter[str]:
    """Return the sum of the totals of processes that run under `benchmarks.counter`."""
    totals: Counter[str] = Counter()
    for pid in pids:
        file = folder / f"{pid}.json"
        os.kill(pid, signal.SIGUSR1)
        async with asyncio.timeout(60):
            while not file.exists():  # noqa: ASYNC110 - another process writes it
                await asyncio.sleep(0.002)
        totals.update(json.loads(file.read_text()))
        file.unlink()
    return totals


class Round(dict[str, Counter[str]]):
    """The totals of one round, by process."""

    def by_layer(self, process: str) -> Counter[str]:
        layers: Counter[str] = Counter()
        for key, count in self[process].items():
            if key.startswith("bytecodes"):
                layers[layer_of(key.split("\t")[1])] += count
        del layers["benchmark"]
        return layers

    def bytecodes(self) -> int:
        return sum(self.by_layer(process).total() for process in self)

    def total(self, name: str) -> int:
        return sum(totals[name] for totals in self.values())


async def run_waves(order: OneOrder, waves: list[int]) -> None:
    """Run groups of sagas one after the other. `waves` has the size of each group."""
    for in_flight in waves:
        await asyncio.gather(*(order() for _ in range(in_flight)))


async def count_round(
    order: OneOrder, counter: ProcessCounter, own: str, pids: Mapping[str, list[int]], folder: Path, waves: list[int]
) -> Round:
    """Run one round. `own` names this process, and `pids` the others."""
    before = {process: await totals_of(group, folder) for process, group in pids.items()} | {own: counter.totals()}
    await run_waves(order, waves)
    after = {own: counter.totals()} | {process: await totals_of(group, folder) for process, group in pids.items()}
    return Round({process: after[process] - before[process] for process in before})


async def embed_transactions(testbed: Testbed, case: str, url: str | None) -> OneOrder:
    """Start the tutorial's form. Counting slows it so much that its timers would decide which path a call takes."""
    enter = testbed.stack.enter_context
    enter(patch.object(executor, "ANSWER_DELAY_US", 60_000_000, create=True))  # An earlier release may lack them.
    enter(patch.object(saga_writer, "UNSTORED_WAIT_S", 60, create=True))

    # A call waits for a thread either at the server or, once that has turned one away, at the coordinator.
    is_queued = case == "queued_calls"
    enter(patch.object(limiter, "MAX_WAIT_S", 0 if is_queued else 60))
    for name in ("PAUSE_S", "MAX_PAUSE_S"):  # After each pause, the coordinator probes with a call that is turned away.
        enter(patch.object(backpressure, name, 5))
    threads = FEW_THREADS if is_queued else THREADS
    return await testbed.transactions(TRANSACTIONS[case], url, threads=threads, **SETTINGS)


async def count_case(case: str, *, in_flight: int, rounds: int, postgres: bool, quick: bool) -> tuple[Round, int]:
    """Return the cheapest round of a case, and the statements of a lone saga.

    With `quick`, the first round that stays within the recorded counts is returned instead.
    """
    with tempfile.TemporaryDirectory(prefix="cost-", dir=scratch()) as folder:
        async with running(launcher=("benchmarks.counter", folder), has_participants=case in ORDERS) as testbed:
            url = testbed.database() if postgres else None
            counter = ProcessCounter()
            testbed.stack.callback(counter.stop)
            if case == "embedded":
                own, pids, order = "application", {}, await testbed.embedded(url, own_steps=True, **SETTINGS)
            elif case in TRANSACTIONS:
                own, pids, order = "application", {}, await embed_transactions(testbed, case, url)
            else:
                settings = {name.upper(): str(value) for name, value in SETTINGS.items()}
                node = await testbed.node(**settings, **{"LEDGER_URL": url} if url else {})
                own, pids = (
                    "client",
                    {"coordinator": [node.process.pid], "participant": node.other_pids["participants"]},
                )
                if case.endswith("function"):
                    await testbed.add_worker(node)
                    pids["worker"] = node.other_pids["worker"]
                if case == "dataclass_function":
                    del pids["participant"]  # The worker serves its steps.
                order = ORDERS[case](node.clients[0])

            await run_waves(order, [in_flight] * WAVES)  # Nothing is counted yet, so this warm-up is fast.
            count = partial(count_round, order, counter, own, pids, Path(folder))
            counted: list[Round] = []
            for _ in range(rounds):
                latest = await count([in_flight] * WAVES)
                if quick and not excesses(figures_of(case, latest, in_flight * WAVES), read_record()):
                    counted = [latest]
                    break
                counted.append(latest)

            alone = [await count([1]) for _ in range(LONE_SAGAS)]
    return min(counted, key=Round.bytecodes), min(each.total("statements") for each in alone)


def figures_of(case: str, counted: Round, sagas: int) -> Figures:
    """Return the counts per saga. The name of a layer's count has a dot."""
    figures: Figures = {}
    for process in counted:
        layers = counted.by_layer(process)
        figures[f"{case}_{process}_bytecodes"] = layers.total() // sagas
        figures |= {f"{case}_{process}_bytecodes.{name}": n // sagas for name, n in layers.most_common() if n >= sagas}
    for name in ("statements", "messages"):
        figures[f"{case}_{name}"] = round(counted.total(name) / sagas, 2)
    return figures


def print_functions(counted: Round, sagas: int, limit: int) -> None:
    """Print the most expensive functions of each process, with their bytecodes and calls per saga."""
    for process, totals in counted.items():
        for key in [key for key, _ in totals.most_common() if key.startswith("bytecodes")][:limit]:
            _, file, name = key.split("\t")
            calls = totals[f"calls\t{file}\t{name}"]
            short = re.sub(r".*/(amends_coordinator|sdk|site-packages|python3\.\d+)/", "", file)
            print(f"{process} {totals[key] / sagas:7.0f} {calls / sagas:6.1f} {short}:{name}")


def read_record() -> Figures:
    recorded: Figures = json.loads(RECORD.read_text())
    return recorded


def without_layers(figures: Figures) -> Figures:
    return {name: value for name, value in figures.items() if "." not in name}


def limits_of(figures: Figures) -> Figures:
    """Return the totals that are steady enough to record."""
    return {name: value for name, value in without_layers(figures).items() if name not in UNRECORDED}


def store(figures: Figures, source: str | None) -> None:
    """Record the counts of this checkout as the limits, or those of the previous release for comparison."""
    if source is None:
        RECORD.write_text(json.dumps(read_record() | limits_of(figures), indent=2) + "\n")
    else:
        kept = json.loads(PREVIOUS_RECORD.read_text()).get(source, {})
        PREVIOUS_RECORD.write_text(json.dumps({source: kept | without_layers(figures)}, indent=2) + "\n")


def comparison(figures: Figures, version: str, previous: Mapping[str, float]) -> str:
    """Return a table with each total beside that of an earlier release."""
    lines = [f"{'count per saga':42}{'now':>9}{version:>9}{'ratio':>7}"]
    for name, value in without_layers(figures).items():
        before = previous.get(name, "-")
        ratio = f"{value / before:.2f}" if previous.get(name) else "-"
        lines.append(f"{name:42}{value:>9}{before:>9}{ratio:>7}")
    return "\n".join(lines)


def restart_under(source: str) -> None:
    """Run this command again, so that it and all its processes import amends from another checkout."""
    path = python_path(checkout_of(source))
    if os.environ.get("PYTHONPATH") != path:
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONPATH": path})  # noqa: S606 - this same command


def processor_seconds() -> tuple[float, float]:
    """Return the machine's processor time so far, and the part that is neither idle nor this benchmark's."""
    machine = psutil.cpu_times()
    own = os.times()
    used = machine.user + machine.nice + machine.system + getattr(machine, "steal", 0)
    return used + machine.idle, used - own.user - own.system - own.children_user - own.children_system


def margin_of(name: str, value: float, *, is_busy: bool) -> float:
    margin = value * MARGIN if name.endswith("bytecodes") else TRAFFIC_MARGIN
    return margin * BUSY_FACTOR if is_busy and not name.endswith("lone_statements") else margin


def excesses(figures: Mapping[str, float], recorded: Mapping[str, float], *, is_busy: bool = False) -> list[str]:
    """Describe each figure that exceeds its recorded value by more than its margin."""
    return [
        f"{name} is {figures[name]}, and {value} is recorded"
        for name, value in recorded.items()
        if figures.get(name, 0) > value + margin_of(name, value, is_busy=is_busy)
    ]


def check(figures: Figures, recorded: Mapping[str, float], others_share: float) -> None:
    """Exit if a count exceeds its record. `others_share` is the part of the machine that other programs have used."""
    if found := excesses(figures, recorded, is_busy=others_share > BUSY_SHARE):
        sys.exit("\n".join([*found, "remove the cost, or run `make bench-cost ARGS=--record` and say why"]))
    if doubtful := excesses(figures, recorded):
        busy = f"the machine is too busy to judge these counts, because other programs used {others_share:.0%} of it:"
        print(busy, *doubtful, "run `make bench-cost` again when it is idle", sep="\n", file=sys.stderr)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--case", choices=CASES, action="append", help="default: all")
    parser.add_argument("--in-flight", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--postgres", action="store_true", help="keep the ledger in PostgreSQL")
    parser.add_argument("--source", type=source_argument, help="count this release or checkout instead")
    parser.add_argument("--functions", type=int, default=0, help="list this many functions of each process")
    purpose = parser.add_mutually_exclusive_group()
    purpose.add_argument("--quick", action="store_true", help="end a case at its first round within the limits")
    purpose.add_argument("--record", action="store_true", help="store the counts as the new limits")
    purpose.add_argument("--record-previous", action="store_true", help="count the previous release, and store that")

    options = parser.parse_args()
    options.is_standard = all(vars(options)[name] == parser.get_default(name) for name in ("in_flight", "postgres"))
    options.record |= options.record_previous
    if options.record and (options.source or not options.is_standard):
        parser.error("a record needs the default --in-flight, --postgres and --source")
    if options.record_previous:
        options.source = PREVIOUS_VERSION
    return options


def main() -> None:
    options = parse_arguments()
    if options.source:
        restart_under(options.source)
    check_names()
    logging.getLogger("amends.participant").addHandler(logging.NullHandler())  # One case raises on purpose.

    figures: Figures = {}
    cases = options.case or CASES
    sagas = WAVES * options.in_flight
    method = {name: vars(options)[name] for name in ("in_flight", "rounds", "postgres", "quick")}
    machine_before_s, others_before_s = processor_seconds()
    for case in cases:
        counted, lone_statements = asyncio.run(count_case(case, **method))
        print_functions(counted, sagas, options.functions)
        figures |= figures_of(case, counted, sagas)
        figures[f"{case}_lone_statements"] = lone_statements
    machine_s, others_s = processor_seconds()
    others_share = (others_s - others_before_s) / (machine_s - machine_before_s)
    # Another checkout's counts must not replace those that `make bench-report` reads.
    publish("bench-cost-source" if options.source else "bench-cost", figures)

    if options.record and others_share > BUSY_SHARE:
        sys.exit(f"the machine is too busy for a record, because other programs used {others_share:.0%} of it")
    elif options.record:
        store(figures, options.source)
    if options.is_standard and not options.source:
        [(version, previous)] = json.loads(PREVIOUS_RECORD.read_text()).items()
        print(comparison(figures, version, previous))
        check(figures, read_record(), others_share)
    if "declared" in cases:
        counts = (
            f"{each}_bytecodes={figures[f'declared_{each}_bytecodes']}" for each in ("coordinator", "participant")
        )
        print("bench_cost:", *counts)


if __name__ == "__main__":
    main()
