"""Kills and pauses nodes, kills participants and workers, and fails PostgreSQL over under load, then audits."""
# ruff: noqa: T201 - this is a command line program

import argparse
import asyncio
import logging
import random
import shutil
import statistics
import sys
import tempfile
import time
import traceback
from collections import Counter
from functools import partial
from pathlib import Path

from tests.support.generated.evidence import count_outcomes, untested_features
from tests.support.generated.functions.actors import count_functions
from tests.support.generated.retries.oracle import count_journeys
from tests.support.postgres import NOT_TESTED, find_package
from tests.support.processes import CHECKOUT
from tests.verification.chaos.audit import KINDS, audit
from tests.verification.chaos.load import running_load
from tests.verification.chaos.restores import count_restores
from tests.verification.chaos.system import System, running_system
from tests.verification.chaos.transfers import count_waits
from tests.verification.chaos.webhooks import count_webhooks

FAULTS = {
    "node_kills": System.kill_node,
    "pauses": System.pause_node,
    "participant_kills": System.kill_participant,
    "worker_kills": System.kill_worker,
    "failovers": System.fail_over,
}
FULL = {"sagas": 5_000, "node_kills": 30, "pauses": 5, "participant_kills": 10, "worker_kills": 10}
SHORT = {"sagas": 250, "node_kills": 2, "pauses": 1, "participant_kills": 1, "worker_kills": 1}
FINDINGS = "findings.txt"


async def run(options, data, package):
    """Return the counts of sagas and faults, and the audit's findings."""
    plan = [kind for kind in FAULTS if kind in FULL for _ in range(getattr(options, kind))]
    random.Random(options.seed).shuffle(plan)
    plan.insert(len(plan) // 2, "failovers")

    began_s = time.monotonic()
    injected = dict.fromkeys(FAULTS, 0)
    async with running_system(data, package, lease_s=options.lease) as system:
        async with running_load(system, rate=options.rate, seed=options.seed) as load:
            for number, kind in enumerate(plan, start=1):
                await load.progress(max(10, options.sagas * number // (len(plan) + 1) - load.finished_count))
                await FAULTS[kind](system)
                injected[kind] += 1
                elapsed_s = time.monotonic() - began_s
                print(f"{elapsed_s:4.0f} s  sagas={load.finished_count} {kind}={injected[kind]}", flush=True)
            await load.progress(max(10, options.sagas - load.finished_count))
        findings = await audit(system, load)
        waits = await count_waits(system, load.transfers)

    if times_s := system.takeovers_s:
        print(f"takeover: median={statistics.median(times_s):.1f}s max={max(times_s):.1f}s lease={options.lease:g}s")
        print(f"fencing: median={statistics.median(system.fencings_s):.1f}s kills={len(times_s)}")
    findings += report_features(count_features(system, load, waits), options)
    return {"sagas": load.started_count, **injected}, findings


def count_features(system, load, waits):
    """Return the counts of each output line, by its title."""
    sagas = [evidence.saga for evidence in load.evidences]
    driven_count = sum(bool(saga.runs) for saga in sagas)
    sync_count = sum(saga.blocking for saga in sagas)
    return {
        "children": {"on_killed_nodes": system.interrupted_children},
        "calls": {"streamed": system.streamed_count},
        "transfers": waits,
        "restores": count_restores(load.restores),
        "webhooks": count_webhooks(load.parcels.runs),
        "retries": count_journeys(load.journeys.runs),
        "kinds": {"declared": len(sagas) - driven_count, "driven": driven_count, "function": len(load.functions)},
        "functions": count_functions(load.functions, load.application.database.rows()),
        "clients": {"async": len(sagas) - sync_count, "sync": sync_count},
        "outcomes": count_outcomes(load.evidences),
    }


def report_features(lines, options):
    """Print the counts. In a full run, return a finding for each feature that never occurred."""
    for title, counts in lines.items():
        print(f"{title}: {_pairs(counts)}")

    is_full = all(getattr(options, name) >= count for name, count in FULL.items())
    return [("untested", message) for message in untested_features(lines)] if is_full else []


def main() -> int:
    parser = argparse.ArgumentParser(prog="make chaos", description=__doc__)
    parser.add_argument("--short", action="store_true", help=f"default to {_pairs(SHORT)}")
    for name, count in FULL.items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=int, metavar="N", help=f"default: {count}")
    parser.add_argument("--rate", type=float, default=16, help="sagas started per second")
    parser.add_argument("--lease", type=float, default=3, help="the nodes' lease in seconds")
    parser.add_argument("--seed", type=int, default=0, help="selects the sagas and the order of the faults")
    parser.set_defaults(**(SHORT if parser.parse_args().short else FULL))
    options = parser.parse_args()
    package = find_package()
    if not (options.rate > 0 and options.lease > 0):
        parser.error("--rate and --lease must be positive")
    if package is None:
        sys.exit(NOT_TESTED)
    logging.getLogger("amends.client").setLevel(logging.ERROR)  # many sagas retry a step on purpose
    (CHECKOUT / "var").mkdir(exist_ok=True)
    data = Path(tempfile.mkdtemp(prefix="chaos-", dir=CHECKOUT / "var"))
    print(f"A failed run keeps its logs and {FINDINGS} in {data.relative_to(CHECKOUT)}", flush=True)
    return report(partial(run, options, data, package), data, options)


def report(play, data, options):
    """Run `play` and return the exit code. A failure writes its cause to `data`, and a success removes `data`."""
    header = f"options: {_pairs(vars(options))}"
    try:
        counts, findings = asyncio.run(play())
    except BaseException:
        (data / FINDINGS).write_text(f"{header}\n{traceback.format_exc()}")
        raise

    counts |= dict.fromkeys(KINDS, 0) | Counter(kind for kind, _ in findings)
    lines = [f"{kind}: {description}" for kind, description in findings]
    text = "\n".join([*lines, f"chaos: {_pairs(counts)}"])
    if findings:
        (data / FINDINGS).write_text(f"{header}\n{text}\n")
    else:
        shutil.rmtree(data)
    print(text)
    return int(bool(findings))


def _pairs(counts):
    return " ".join(f"{name}={count}" for name, count in counts.items())


if __name__ == "__main__":
    sys.exit(main())
