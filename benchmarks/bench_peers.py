"""`make bench-peers`: runs the same saga against the same participants on amends, DBOS and Restate, in paired rounds.
It then compares the tutorial's form, whose steps are database transactions, with the same on DBOS. The previous
release of amends takes part in both comparisons, as the peer `previous`.

Restate checks for updates when it starts, so the benchmark moves itself into a network namespace that has only
loopback. Without one, Restate is reported as missing, as is any peer that is not installed.
"""

import argparse
import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import product
from pathlib import Path

import psycopg

from benchmarks.checkouts import PREVIOUS_VERSION, checkout_of, source_argument
from benchmarks.function_worker import dataclass_function, function
from benchmarks.load import client_driven
from benchmarks.measuring import Figures, Load, Measured, Rounds, closed_loop, own_cpu_s, progress, publish
from benchmarks.peers import entries
from benchmarks.testbed import Testbed, has_postgres, running
from tests.support.processes import CHECKOUT, free_port, spawn_async

ENVIRONMENT = CHECKOUT / ".venv-bench"
PYTHON = ENVIRONMENT / "bin" / "python"
RESTATE_GLOB = ".tools/restate/node_modules/@restatedev/restate-server-*/bin/restate-server"
REPLY_TIMEOUT_S = 60
WAVES = 5
"""A turn lasts at least this many times as long as an order. In a shorter one, all orders would move in step."""
STYLES = ("blocking", "async")
COMPARED = {
    "client_driven_": "postgres_client_driven",
    "function_": "postgres_function",
    "unary_function_": "postgres_unary_function",
    "embedded_": "postgres_embedded",
    "unary_": "postgres_unary",
    "": "postgres_stream",
}
DATABASE_STATE = """
SELECT array_agg(pid), pg_snapshot_xmax(pg_current_snapshot())::text::bigint FROM pg_stat_activity
WHERE datname = current_database() AND pid <> pg_backend_pid()
"""

# The user is not root inside the namespace, because PostgreSQL refuses to run as root.
ISOLATE = (
    *("unshare", "--net", "--map-user=1000", "--map-group=1000", "--keep-caps"),
    *("sh", "-c", 'PATH="$PATH:/usr/sbin:/sbin" ip link set lo up && exec "$@"', "sh"),
)


class MissingPeerError(Exception):
    """A peer cannot run on this machine."""


def is_isolated() -> bool:
    """Return whether this process is in a namespace of its own that has only loopback."""
    return "BENCH_ISOLATED" in os.environ and [name for _, name in socket.if_nameindex()] == ["lo"]


async def _spawn(
    testbed: Testbed, *command: object, source: Path = CHECKOUT, **options: object
) -> asyncio.subprocess.Process:
    """Start a process that imports amends from the checkout `source`."""
    folders = (CHECKOUT, source / "sdk", source / "coordinator", CHECKOUT / "tests/protos")
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")} | {
        "PYTHONPATH": os.pathsep.join(map(str, folders)),
        "BENCH_PARTICIPANTS": ",".join(each.address for each in testbed.participants.values()),
        "RESTATE_DISABLE_TELEMETRY": "true",
        "RESTATE_CORE_LOG": "error",
    }
    options = {"env": environment, "cwd": testbed.folder, "stdout": sys.stderr} | options
    return await testbed.stack.enter_async_context(spawn_async(*map(str, command), **options))


async def _generator(
    testbed: Testbed, module: str, *arguments: str, python: object = PYTHON, **options: object
) -> tuple[Load, str]:
    """Start a load generator with the options of `_spawn`. Return its load and the version of its system."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    process = await _spawn(testbed, python, "-m", f"benchmarks.{module}", *arguments, **options, **pipes)

    async def reply() -> dict:
        while line := await asyncio.wait_for(process.stdout.readline(), REPLY_TIMEOUT_S):
            if line.startswith(b"{"):
                return json.loads(line)
        raise RuntimeError(f"{module} exited; see its output above")

    async def load(in_flight: int, seconds: float) -> Measured:
        process.stdin.write(f"[{in_flight}, {seconds}]\n".encode())
        return Measured(**await reply())

    return load, (await reply())["version"]


def with_database_cost(load: Load, url: str) -> Load:
    """Also measure the CPU time of this database's sessions, and the server's transactions that write."""

    def totals() -> tuple[dict[int, float], int]:
        with psycopg.connect(url) as connection:
            pids, next_transaction = connection.execute(DATABASE_STATE).fetchone()
        return {pid: own_cpu_s(pid) for pid in pids}, next_transaction

    async def turn(in_flight: int, seconds: float) -> Measured:
        before_s, first_transaction = totals()
        measured = await load(in_flight, seconds)
        after_s, next_transaction = totals()

        used_s = sum(total_s - before_s.get(pid, 0.0) for pid, total_s in after_s.items() if total_s)
        commits = next_transaction - first_transaction
        return replace(measured, database_ms=used_s / measured.count * 1e3, commits=commits / measured.count)

    return turn


def in_waves(load: Load) -> Load:
    """Lengthen each turn to `WAVES` times the latency of the turn before it."""
    latency_s = 0.0

    async def turn(in_flight: int, seconds: float) -> Measured:
        nonlocal latency_s
        measured = await load(in_flight, max(seconds, WAVES * latency_s))
        latency_s = measured.p50_ms / 1e3
        return measured

    return turn


async def busy_and_alone(loads: Mapping[str, Load], in_flight: int, seconds: float, rounds: int) -> list[Rounds]:
    """Run the rounds under load, and then those of a lone order, which need only half the time."""
    busy = await Rounds().run({name: in_waves(load) for name, load in loads.items()}, in_flight, seconds, rounds)
    return [busy, await Rounds().run(loads, 1, seconds / 2, rounds)]


async def previous_release(testbed: Testbed) -> tuple[Load, str]:
    if not has_postgres():
        raise MissingPeerError("it needs PostgreSQL")
    url = testbed.database(migrated=False)
    # It gets no signal, because it stops its own processes when its input ends.
    options = {"python": sys.executable, "source": checkout_of(PREVIOUS_VERSION), "stop": 0}
    return await _generator(testbed, "peers.release_order", url, **options)


async def dbos(testbed: Testbed, module: str = "dbos_order", *arguments: str) -> tuple[Load, str]:
    if not (ENVIRONMENT / ".ready").exists() or not has_postgres():
        raise MissingPeerError("it needs requirements/bench.txt and PostgreSQL")
    url = testbed.database(migrated=False)
    load, version = await _generator(testbed, f"peers.{module}", *arguments, url)
    return with_database_cost(load, url), version


async def restate(testbed: Testbed) -> tuple[Load, str]:
    if not is_isolated():
        raise MissingPeerError("it needs a network namespace, made with `unshare` and `ip`")
    server = next(CHECKOUT.glob(RESTATE_GLOB), None)
    if server is None or not (ENVIRONMENT / ".ready").exists():
        raise MissingPeerError("it needs requirements/bench.txt and npm")
    listen = ("--listen-mode=tcp", "--bind-ip=127.0.0.1", "--advertised-host=127.0.0.1")
    await _spawn(testbed, server, *listen, "--no-logo", "--log-filter=error,octocrab=off", "--default-num-partitions=1")
    port = free_port()
    granian = ("--interface=asginl", "--http=2", f"--port={port}", "--log-level=error", "--workers-kill-timeout=1")
    await _spawn(testbed, PYTHON, "-m", "granian", *granian, "benchmarks.peers.restate_order:app", stop=signal.SIGTERM)
    return await _generator(testbed, "peers.restate_order", f"http://127.0.0.1:{port}")


async def measure_transactions(*, seconds: float, rounds: int, sources: Sequence[str]) -> Figures:
    """Compare the tutorial's form with DBOS's transactions, the previous release and each of `sources`."""
    if not has_postgres():
        return {}

    checkouts = {"amends": CHECKOUT, "previous": checkout_of(PREVIOUS_VERSION)}
    checkouts |= {f"other-{Path(source).name}": checkout_of(source) for source in sources}
    loads: dict[str, Load] = {}
    async with running(has_participants=False) as testbed:
        for style in STYLES:
            for name, source in checkouts.items():
                url = testbed.database(migrated=False)
                load, _ = await _generator(testbed, "transactions", style, url, python=sys.executable, source=source)
                loads[f"{name}_{style}"] = with_database_cost(load, url)
            with suppress(MissingPeerError):
                loads[f"dbos_{style}"], _ = await dbos(testbed, "dbos_transactions", style)
        busy, alone = await busy_and_alone(loads, entries.IN_FLIGHT, seconds, rounds)

    figures: Figures = {}
    for name in loads:
        figures[f"{name}_per_s_{entries.IN_FLIGHT}"] = busy.median(name)
        figures[f"{name}_p50_ms_1"] = alone.median(name, "p50_ms")
        figures[f"{name}_cpu_ms"] = busy.cpu_us(name) / 1_000
        figures[f"{name}_database_ms"] = busy.median(name, "database_ms")
        figures[f"{name}_commits"] = busy.median(name, "commits")
        figures[f"{name}_commits_1"] = alone.median(name, "commits")
        system, _, style = name.rpartition("_")
        if system != "amends":
            figures[f"ratio_{style}_vs_{system}"] = busy.ratio(f"amends_{style}", name)
            figures[f"latency_{style}_vs_{system}"] = alone.ratio(f"amends_{style}", name, "p50_ms")
            figures[f"database_{style}_vs_{system}"] = busy.ratio(f"amends_{style}", name, "database_ms")
            figures[f"commits_{style}_vs_{system}"] = busy.ratio(f"amends_{style}", name, "commits")

    if "dbos_async" in loads:
        ours, theirs = (
            max((f"{system}_{style}" for style in STYLES), key=busy.median) for system in ("amends", "dbos")
        )
        figures["ratio_best_vs_dbos"] = busy.ratio(ours, theirs)
    return figures


async def measure_calls(*, in_flight: int, seconds: float, rounds: int) -> Figures:
    """Compare sagas whose steps call participants that do nothing."""
    figures: Figures = {}
    async with running() as testbed:
        loads = {"bare": testbed.bare()}
        for database in ("sqlite", "postgres") if has_postgres() else ("sqlite",):
            for transport in ("unary", "stream"):
                ledger = {"LEDGER_URL": testbed.database()} if database == "postgres" else {}
                node = await testbed.node(CALL_STREAMS=str(transport == "stream"), **ledger)
                loads[f"{database}_{transport}"] = node.load()
                if (database, transport) == ("postgres", "unary"):
                    await testbed.add_worker(node)
                    loads["postgres_unary_function"] = node.load(function)
            loads[f"{database}_client_driven"] = node.load(client_driven)
            await testbed.add_worker(node)
            loads[f"{database}_function"] = node.load(function)
        if has_postgres():
            loads["postgres_dataclass_function"] = node.load(dataclass_function)
            loads["postgres_embedded"] = closed_loop(await testbed.embedded(testbed.database()))
        for name, start in (("previous", previous_release), ("restate", restate), ("dbos", dbos)):
            try:
                loads[name], figures[f"{name}_version"] = await start(testbed)
            except MissingPeerError as error:
                progress(f"{name} is missing: {error}")
        busy, alone = await busy_and_alone(loads, in_flight, seconds, rounds)
    return figures | report(busy, alone, in_flight)


def report(busy: Rounds, alone: Rounds, in_flight: int) -> Figures:
    """`ratio_vs_PEER` compares amends on PostgreSQL with streams, and `ratio_unary_vs_PEER` without.

    `ratio_function_vs_PEER` compares the style that the peers have: ordinary code that survives a crash. Its steps are
    also called as theirs are in `ratio_unary_function_vs_PEER`.
    `ratio_embedded_vs_PEER` compares the layout that DBOS has: a library in the client's process.
    Each ratio of throughput has a ratio of a lone saga's latency, named `latency_` instead of `ratio_`.
    The previous release runs only the saga function with streams.
    """
    figures: Figures = {}
    for name in busy:
        figures |= {f"{name}_per_s_{in_flight}": busy.median(name), f"{name}_p50_ms_1": alone.median(name, "p50_ms")}
    pairs = [*product(("dbos", "restate"), COMPARED), ("previous", "function_")]
    for peer, style in pairs:
        ours = COMPARED[style]
        has_both = peer in busy and ours in busy
        figures[f"ratio_{style}vs_{peer}"] = busy.ratio(ours, peer) if has_both else "missing"
        figures[f"latency_{style}vs_{peer}"] = alone.ratio(ours, peer, "p50_ms") if has_both else "missing"
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--in-flight", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=2.0, help="the least length of a turn under load")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", choices=("calls", "transactions"), help="default: both comparisons")
    parser.add_argument(
        "--source",
        type=source_argument,
        action="append",
        default=[],
        help="a release or checkout, for the transactions",
    )
    options = parser.parse_args()
    may_isolate = "BENCH_ISOLATED" not in os.environ and shutil.which("unshare")
    if may_isolate and subprocess.run([*ISOLATE, "true"], check=False).returncode == 0:
        sys.exit(subprocess.call([*ISOLATE, *sys.orig_argv], env=os.environ | {"BENCH_ISOLATED": "1"}))

    turns = {"seconds": options.seconds, "rounds": options.rounds}
    figures: Figures = {"method": f"{options.rounds} rounds of at least {options.seconds:g} s"}
    if options.only != "transactions":
        figures |= asyncio.run(measure_calls(in_flight=options.in_flight, **turns))
    if options.only != "calls":
        figures |= asyncio.run(measure_transactions(sources=options.source, **turns))
    # Half of the figures must not replace those that `make bench-report` reads.
    publish(f"bench-peers-{options.only}" if options.only else "bench-peers", figures)


if __name__ == "__main__":
    main()
