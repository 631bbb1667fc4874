"""`make bench-batch`: runs a batch on PostgreSQL, kills a node in the middle of it, and cancels it halfway.

Two nodes and a worker are processes. Each line reserves a number and then pays for it. The worker's node is killed once
a quarter of the lines have paid, and restarts. The run fails unless the counts equal the rows that the steps have left.
"""

import argparse
import asyncio
import tempfile
import time
from contextlib import AsyncExitStack
from datetime import timedelta
from pathlib import Path

from sqlalchemy import Engine, text
from sqlalchemy.orm import Session, sessionmaker

from amends import ParticipantServer, Rejected, RunningSaga, SagaClient, SagaCounts, Service, barrier
from benchmarks.bench_schedule import TIMEOUT_S, connect, count, until
from benchmarks.measuring import Figures, peak_rss_bytes, progress, publish
from benchmarks.scratch import scratch
from benchmarks.testbed import Testbed
from tests.support.scenarios.processes import Process

LANES = 20
ORDER = {"definition": "activate", "labels": {"order": "bulk"}}

sessions = sessionmaker()
carrier = Service("bench.Carrier", barrier=sessions)


@carrier.transaction
def reserve(session: Session, number: int) -> None:
    session.execute(text("INSERT INTO reservation VALUES (:number)"), {"number": number})


@reserve.compensate
def release(session: Session, number: int) -> None:
    session.execute(text("DELETE FROM reservation WHERE number = :number"), {"number": number})


@carrier.transaction
def pay(session: Session, number: int) -> None:
    if number % 50 == 7:
        raise Rejected("the card was declined", reason="DECLINED")
    session.execute(text("INSERT INTO payment VALUES (:number)"), {"number": number})


@carrier.saga(timeout=timedelta(hours=1), lock_timeout=timedelta(days=1))
async def activate(saga: RunningSaga, number: int, lane: str) -> None:
    await saga.call(reserve(number))
    await saga.pivot(pay(number))


activate.lock("lane", activate.input.lane)


async def serve(coordinator: str, url: str) -> None:
    sessions.configure(bind=connect(url))
    server = ParticipantServer("carrier", coordinator=coordinator)
    server.add(carrier)
    await server.start()
    await server.announced()
    print(f"listening on 127.0.0.1:{server.port}", flush=True)
    await server.serve()


async def submit(client: SagaClient, line_count: int) -> None:
    options = {"labels": ORDER["labels"], "fairness_key": "reseller"}
    lines = {f"line-{number}": activate(number, f"bulk/{number % LANES}") for number in range(line_count)}
    await asyncio.gather(*(client.start(line, saga_id=saga_id, **options) for saga_id, line in lines.items()))


async def timed_count(client: SagaClient, line_count: int) -> tuple[SagaCounts, float]:
    start_s = time.monotonic()
    counts = await client.count(**ORDER)
    assert counts.committed + counts.compensated + counts.unfinished == line_count, counts
    return counts, time.monotonic() - start_s


def check(counts: SagaCounts, books: Engine, line_count: int) -> None:
    assert counts.unfinished == counts.attention_required == 0, counts
    assert counts.reasons.keys() == {"DECLINED", "ABORTED"}, counts
    assert counts.reasons.total() == line_count - counts.committed, counts
    for rows in (
        "payment",
        "reservation",
        "(SELECT DISTINCT number FROM payment JOIN reservation USING (number)) AS t",
    ):
        assert count(books, rows) == counts.committed, (rows, count(books, rows), counts)


async def measure(testbed: Testbed, line_count: int) -> Figures:
    ledger_url = testbed.database()
    books_url = testbed.database(migrated=False)
    ledger = connect(ledger_url)
    books = connect(books_url)
    for engine in (ledger, books):
        testbed.stack.callback(engine.dispose)
    with books.begin() as connection:
        for table in ("reservation", "payment"):
            connection.execute(text(f"CREATE TABLE {table} (number INTEGER)"))
        barrier.TABLES.create_all(connection)

    killed, other = [await testbed.node(LEDGER_URL=ledger_url) for _ in range(2)]
    (client,) = other.clients
    progress("starting the lines")
    await submit(client, line_count)

    # The worker starts last, so that half of the lines are still left once all of them exist.
    arguments = ["benchmarks.bench_batch", "--worker", killed.process.address, books_url]
    worker = Process(arguments, {}, testbed.folder / "worker.log")
    testbed.stack.push_async_callback(worker.stop)
    await worker.start()

    await until(books, "payment", line_count // 4)
    progress("killing a node")
    await killed.process.kill()
    await killed.process.start()

    await until(books, "payment", line_count // 2)
    _, busy_count_s = await timed_count(client, line_count)
    progress("cancelling")
    paid_count = count(books, "payment")
    start_s = time.monotonic()
    await client.abort_all(**ORDER, reason="cancelled by the reseller")
    abort_s = time.monotonic() - start_s
    await until(ledger, "saga WHERE state IN ('COMMITTED', 'COMPENSATED')", line_count, poll_s=0.2)
    settled_s = time.monotonic() - start_s

    counts, idle_count_s = await timed_count(client, line_count)
    check(counts, books, line_count)
    return {
        "lines": line_count,
        "committed": counts.committed,
        "committed_during_cancel": counts.committed - paid_count,
        "aborted": counts.reasons["ABORTED"],
        "declined": counts.reasons["DECLINED"],
        "busy_count_s": busy_count_s,
        "idle_count_s": idle_count_s,
        "abort_all_s": abort_s,
        "cancel_until_all_ended_s": settled_s,
        "node_peak_rss_mib": peak_rss_bytes(other.process.pid) / 2**20,
    }


async def run(line_count: int) -> Figures:
    with tempfile.TemporaryDirectory(prefix="bench-", dir=scratch()) as folder:
        async with AsyncExitStack() as stack, asyncio.timeout(TIMEOUT_S):
            return await measure(Testbed(stack, Path(folder)), line_count)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lines", type=int, default=2_000)
    parser.add_argument("--worker", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()

    if options.worker:
        asyncio.run(serve(*options.worker))
    else:
        publish("bench-batch", asyncio.run(run(options.lines)))


if __name__ == "__main__":
    main()
