"""`make bench-report`: redraws the performance page's results for each benchmark that has saved its output."""

import re
import sys
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

from benchmarks.scratch import scratch

PAGE = Path(__file__).resolve().parents[1] / "docs" / "internals" / "performance.md"
BENCHMARKS = ("bench", "bench-peers", "bench-growth", "bench-cost")
MISSING = "(missing)"
SYSTEMS = {
    "bare": "Direct unary calls, no durability",
    "sqlite_stream": "amends, SQLite, call streams",
    "sqlite_unary": "amends, SQLite, unary calls",
    "postgres_stream": "amends, PostgreSQL, call streams",
    "postgres_unary": "amends, PostgreSQL, unary calls",
    "sqlite_client_driven": "amends, SQLite, client-driven, call streams",
    "postgres_client_driven": "amends, PostgreSQL, client-driven, call streams",
    "sqlite_function": "amends, SQLite, saga function, call streams",
    "postgres_function": "amends, PostgreSQL, saga function, call streams",
    "postgres_unary_function": "amends, PostgreSQL, saga function, unary calls",
    "postgres_dataclass_function": "amends, PostgreSQL, saga function on dataclasses, steps in its worker",
    "postgres_embedded": "amends, PostgreSQL, embedded, unary calls",
    "restate": "Restate {restate_version}, unary calls",
    "dbos": "DBOS {dbos_version}, PostgreSQL, unary calls",
}
PEERS = """`make bench-peers` ({method}; {machine}):

| System | Orders/s, 64 in flight | Median ms, 1 in flight |
|-|-:|-:|
"""
RATIOS = """
Round by round, amends on PostgreSQL has these multiples of a peer's throughput:

| amends | Restate | DBOS |
|-|-:|-:|
| Call streams | {ratio_vs_restate} | {ratio_vs_dbos} |
| Unary calls | {ratio_unary_vs_restate} | {ratio_unary_vs_dbos} |
| Client-driven, call streams | {ratio_client_driven_vs_restate} | {ratio_client_driven_vs_dbos} |
| Saga function, call streams | {ratio_function_vs_restate} | {ratio_function_vs_dbos} |
| Saga function, unary calls | {ratio_unary_function_vs_restate} | {ratio_unary_function_vs_dbos} |

It also measures the [tutorial's form](#method), whose steps are database transactions, on PostgreSQL:

| Steps | Measure | amends | DBOS | Ratio, round by round |
|-|-|-:|-:|-:|
| Blocking | Orders/s, 32 in flight | {amends_blocking_per_s_32} | {dbos_blocking_per_s_32} | {ratio_blocking_vs_dbos} |
| Blocking | Median ms, 1 in flight | {amends_blocking_p50_ms_1} | {dbos_blocking_p50_ms_1} \
| {latency_blocking_vs_dbos} |
| Blocking | Database CPU ms per order, 32 in flight | {amends_blocking_database_ms} | {dbos_blocking_database_ms} \
| {database_blocking_vs_dbos} |
| Blocking | Commits per order, 32 in flight | {amends_blocking_commits} | {dbos_blocking_commits} \
| {commits_blocking_vs_dbos} |
| Async | Orders/s, 32 in flight | {amends_async_per_s_32} | {dbos_async_per_s_32} | {ratio_async_vs_dbos} |
| Async | Median ms, 1 in flight | {amends_async_p50_ms_1} | {dbos_async_p50_ms_1} | {latency_async_vs_dbos} |
| Async | Database CPU ms per order, 32 in flight | {amends_async_database_ms} | {dbos_async_database_ms} \
| {database_async_vs_dbos} |
| Async | Commits per order, 32 in flight | {amends_async_commits} | {dbos_async_commits} | {commits_async_vs_dbos} |

With each system in its faster form, amends has {ratio_best_vs_dbos} times the throughput of DBOS.

In the same rounds, amends has these multiples of the throughput of release {previous_version}:

| Saga function, call streams | Blocking steps | Async steps |
|-:|-:|-:|
| {ratio_function_vs_previous} | {ratio_blocking_vs_previous} | {ratio_async_vs_previous} |
"""
BENCH = """`make bench` ({method}; {machine}) gives throughput as a ratio to direct calls, with 64 in flight:

* SQLite: {ratio_stream_vs_bare_64} with streams and {ratio_unary_vs_bare_64} with unary calls.
* PostgreSQL: {ratio_postgres_1_worker_vs_bare_64} with one worker and {ratio_postgres_2_workers_vs_bare_64} with two. \
A lone saga takes {latency_postgres_vs_bare_1} times as long as its direct calls.
* After 0.6 s of silence, a saga on SQLite takes {stream_p50_ms_quiet} ms with streams and {unary_p50_ms_quiet} ms \
with unary calls.
* Sagas that fail at the third step and compensate two: {ratio_compensated_vs_bare_64}. \
Client-driven sagas: {ratio_client_driven_vs_bare_64}.
* OTLP metrics with 1% of traces leave {ratio_telemetry_vs_stream} of the throughput.
* Async handlers that insert one row into PostgreSQL behind the barrier reach {ratio_barrier_vs_plain} of the \
throughput of a plain transaction.
* On PostgreSQL, sagas with a free lock reach {ratio_free_locks_vs_none_64} of the throughput of those without. A lone \
one takes {latency_free_lock_vs_none_1} times as long.
* One-step sagas in a queue of 50 pass their lock on every {lock_hand_over_ms_short} ms. A queue of 5,000 takes \
{lock_hand_over_long_vs_short} times as long, or {lock_hand_over_long_beside_backlog_vs_short} times beside 10,000 \
held sagas.
"""
GROWTH = """`make bench-growth` ({method}; {machine}):

![Orders per second by orders in flight, for sagas and direct calls](performance.svg)

* Sagas of 30 steps run {ratio_step_rate_30_vs_3} times as many steps per second as sagas of 3.
* With 1 kB, 10 kB, 100 kB and 1 MB in the input and in every request and response, 16 in flight reach \
{sagas_per_s_payload_1kb}, {sagas_per_s_payload_10kb}, {sagas_per_s_payload_100kb} and {sagas_per_s_payload_1mb} \
sagas/s.
* A ledger of {ended_sagas} sagas has {ratio_full_ledger} of an empty ledger's throughput.
* 100,000 sagas that wait for a retry add {rss_growth_mib_100k_waiting} MiB of memory, \
and leave {ratio_100k_waiting} of the throughput.
* After SIGKILL, a new process starts and finishes 1,000 sagas in {recovery_s_1k} s, or 10,000 in {recovery_s_10k} s.
"""
COST = """`make bench-cost` ({machine}) counts the work of one saga on SQLite, with 16 in flight:

| Saga | Coordinator bytecodes | Participants' bytecodes | Client bytecodes | SQL statements | gRPC messages |
|-|-:|-:|-:|-:|-:|
| Declared | {declared_coordinator_bytecodes} | {declared_participant_bytecodes} | {declared_client_bytecodes} \
| {declared_statements} | {declared_messages} |
| Client-driven | {client_driven_coordinator_bytecodes} | {client_driven_participant_bytecodes} \
| {client_driven_client_bytecodes} | {client_driven_statements} | {client_driven_messages} |
| Saga function | {function_coordinator_bytecodes} | {function_participant_bytecodes} \
| {function_client_bytecodes}, and {function_worker_bytecodes} in the worker | {function_statements} \
| {function_messages} |
| Saga function on dataclasses | {dataclass_function_coordinator_bytecodes} | In the worker \
| {dataclass_function_client_bytecodes}, and {dataclass_function_worker_bytecodes} in the worker \
| {dataclass_function_statements} | {dataclass_function_messages} |
| Embedded, all in one process | {embedded_application_bytecodes} | | | {embedded_statements} | {embedded_messages} |
| Embedded function with blocking transactions, including SQLAlchemy | {transactions_application_bytecodes} | | \
| {transactions_statements} | {transactions_messages} |
| The same, with 4 threads, so that calls queue | {queued_calls_application_bytecodes} | | \
| {queued_calls_statements} | {queued_calls_messages} |
| With 16 threads, and 20 nested items in each request | {nested_items_application_bytecodes} | | \
| {nested_items_statements} | {nested_items_messages} |
| Embedded function of one step, whose first attempt raises | {failed_attempt_application_bytecodes} | | \
| {failed_attempt_statements} | {failed_attempt_messages} |
"""


def parse(output: str) -> dict[str, str]:
    """Return each figure as the page shows it, with the range of its rounds if it has one."""
    figures = defaultdict(lambda: MISSING, (line.split("=", 1) for line in output.splitlines()))
    for key in [key for key in figures if f"{key}_range" in figures]:
        figures[key] += f" ({figures.pop(f'{key}_range')})"
    return figures


def render(page: str, saved: Mapping[str, Mapping[str, str]]) -> str:
    """Replace the results of each benchmark in `saved`. They begin with its command, and end at the next one."""
    table = PEERS + "".join(
        f"| {label} | {{{key}_per_s_64}} | {{{key}_p50_ms_1}} |\n" for key, label in SYSTEMS.items()
    )
    templates = {"bench": BENCH, "bench-peers": table + RATIOS, "bench-growth": GROWTH, "bench-cost": COST}
    for name, figures in saved.items():
        old = re.search(rf"(?ms)^`make {name}` \(.*?(?=\n(`make bench[\w-]*` \(|## ))", page)
        page = page[: old.start()] + templates[name].format_map(figures) + page[old.end() :]
    return page


def plot(growth: dict[str, str], file: Path) -> None:
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    counts = [int(key.removeprefix("bare_per_s_")) for key in growth if key.startswith("bare_per_s_")]
    figure = Figure(figsize=(7, 3.5), layout="constrained")
    axes = figure.add_subplot(xscale="log", xlabel="Orders in flight", ylabel="Orders per second")
    for name, label, style in (("sagas", "Sagas, call streams", "o-"), ("bare", SYSTEMS["bare"], "s--")):
        axes.plot(counts, [float(growth[f"{name}_per_s_{count}"]) for count in counts], style, label=label)
    axes.set_xticks(counts, [f"{count:,}" for count in counts])
    axes.minorticks_off()
    axes.set_ylim(bottom=0)
    axes.grid(alpha=0.3)
    axes.legend()
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "amends"}):
        figure.savefig(file, metadata={"Date": None})


def main() -> None:
    files = [scratch() / f"{name}.txt" for name in BENCHMARKS]
    saved = {file.stem: parse(file.read_text()) for file in files if file.exists()}
    if not saved:
        sys.exit(f"no saved results: run one of `make {' '.join(BENCHMARKS)}` first")

    if "bench-growth" in saved:
        plot(saved["bench-growth"], PAGE.with_suffix(".svg"))
    PAGE.write_text(render(PAGE.read_text(), saved))
    print(f"bench-report: wrote the results of {', '.join(saved)} to {PAGE.name}")


if __name__ == "__main__":
    main()
