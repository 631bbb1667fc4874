"""`make soak ARGS=--functions`: saga functions that start together, and others that wake together.

Their one worker stays healthy, so only load can fail a run. Every saga must commit, no launch may park, no step may
succeed twice, and under 1% of each burst's runs may fail.

Each burst has 2,000 functions in a full run. The rules also hold on a machine that is busy with other work.
"""

import asyncio
import shutil
import time
from collections import Counter
from datetime import UTC, datetime, timedelta
from pathlib import Path

from amends import SagaClient
from amends._protocol.saga_functions import LAUNCH_STEP
from amends.v1.saga_pb2 import Saga
from tests.verification.soak.application import Booking, Order, book
from tests.verification.soak.backlog import Deployment, deploy

FULL_COUNT = 2_000
SHORT_COUNT = 200
MAX_FAILED_FRACTION = 0.01
BOUND_S = 1_200
SUSPENSION_S = 6
"""A run stays in memory for a shorter sleep, and would then need no launch to wake."""


def count_runs(saga: Saga) -> Counter[str]:
    (launch,) = (intent for intent in saga.intents if intent.step == LAUNCH_STEP)
    runs = [attempt for attempt in launch.attempts if attempt.status_code == "OK"]
    return Counter(
        committed=int(saga.state == Saga.STATE_COMMITTED),
        parked=int(saga.attention_required),
        runs=len(runs),
        failed_runs=sum(1 for run in runs if run.error_reason),
    )


async def wait_until_settled(client: SagaClient) -> None:
    """Return once every saga has ended or is parked, or after `BOUND_S`."""
    end_s = time.monotonic() + BOUND_S
    while time.monotonic() < end_s:
        async for saga in client.list(states=[Saga.STATE_RUNNING]):
            if not saga.attention_required:
                break
        else:
            return
        await asyncio.sleep(1)


async def burst(deployment: Deployment, name: str, count: int, wake_time: datetime | None = None) -> bool:
    """Run one burst, print its figures, and return whether it has passed."""
    client = deployment.client
    began_s = time.monotonic()
    orders = [Order(f"{name}-{number}", 0, "good") for number in range(count)]
    starts = (client.start(book, Booking(order, wake_time), saga_id=order.name) for order in orders)
    handles = await asyncio.gather(*starts)
    await wait_until_settled(client)
    took_s = time.monotonic() - began_s

    sagas = await asyncio.gather(*(handle.get() for handle in handles))
    figures = sum(map(count_runs, sagas), Counter())
    steps = deployment.runs().splitlines()
    figures["repeated"] = len(steps) - len(set(steps))
    shown = (f"{key}={figures[key]}" for key in ("committed", "parked", "repeated", "runs", "failed_runs"))
    print(f"functions: {count} {name} together  took={took_s:.1f}s", *shown, flush=True)

    has_few_failures = figures["failed_runs"] < MAX_FAILED_FRACTION * figures["runs"]
    return figures["committed"] == count and not figures["repeated"] and has_few_failures


async def main(data: Path, *, short: bool) -> int:
    count = SHORT_COUNT if short else FULL_COUNT
    shutil.rmtree(data, ignore_errors=True)
    async with deploy(data) as deployment:
        began_s = time.monotonic()
        has_started = await burst(deployment, "start", count)

        # The first burst shows how long this machine needs to bring every function to its sleep.
        delay = timedelta(seconds=time.monotonic() - began_s + SUSPENSION_S)
        has_woken = await burst(deployment, "wake", count, datetime.now(UTC) + delay)
    return int(not (has_started and has_woken))
