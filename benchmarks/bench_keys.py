"""`make bench-keys`: measures the time to send a signal to a key, and to claim a key, beside many stored keys."""

import argparse
import asyncio
import statistics
import tempfile
import time
from collections.abc import Awaitable
from contextlib import AsyncExitStack
from datetime import timedelta
from pathlib import Path

from amends import ParticipantServer, RunningSaga, SagaClient, Service, Signal
from benchmarks.fill import create_ledger, fill_keys
from benchmarks.measuring import Figures, publish
from benchmarks.scratch import scratch
from benchmarks.testbed import Testbed, has_postgres

HOLDER_COUNT = 1_000

service = Service("keys.Parcels", barrier=False)
scan = Signal("scan", str)


@service.saga(timeout=timedelta(hours=1), signals=[scan])
async def parcel(saga: RunningSaga, key: str) -> str:
    return (await saga.receive(scan, key=key)).value


async def timed_ms(call: Awaitable[object]) -> float:
    began_s = time.perf_counter()
    await call
    return (time.perf_counter() - began_s) * 1e3


async def one_round(client: SagaClient, number: int) -> dict[str, float]:
    """Send one signal before its saga starts, and another to a saga that waits."""
    early = f"early-{number}"
    keep_ms = await timed_ms(client.signal(parcel, scan, "depot", key=early, event_id="1"))
    claim_ms = await timed_ms(client.run(parcel(early)))

    late = f"late-{number}"
    handle = await client.start(parcel(late))
    while not any(intent.key for intent in (await handle.get()).intents):  # noqa: ASYNC110 - outside the timing
        await asyncio.sleep(0.01)
    send_ms = await timed_ms(client.signal(parcel, scan, "depot", key=late, event_id="1"))
    await handle.result()
    return {"keep": keep_ms, "claim": claim_ms, "send": send_ms}


async def measure(database: str, key_count: int, round_count: int) -> Figures:
    """Return the medians of a new ledger with this many keys."""
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-", dir=scratch()))
        testbed = Testbed(stack, Path(folder))
        url = testbed.database() if database == "postgresql" else f"sqlite:///{folder}/ledger.db"
        await create_ledger(url, HOLDER_COUNT)
        fill_keys(url, key_count // HOLDER_COUNT)
        node = await testbed.node(LEDGER_URL=url)

        server = ParticipantServer("parcels", coordinator=node.process.address)
        server.add(service)
        await stack.enter_async_context(server)
        await server.announced()

        rounds = [await one_round(node.clients[0], number) for number in range(round_count)]
    return {f"{name}_ms_{database}_{key_count}": statistics.median(each[name] for each in rounds) for name in rounds[0]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, nargs="+", default=[1_000, 1_000_000], help="multiples of 1,000")
    parser.add_argument("--rounds", type=int, default=40)
    options = parser.parse_args()

    figures: Figures = {}
    for database in ("sqlite", "postgresql") if has_postgres() else ("sqlite",):
        for key_count in options.keys:
            figures |= asyncio.run(measure(database, key_count, options.rounds))
    publish("bench-keys", figures)


if __name__ == "__main__":
    main()
