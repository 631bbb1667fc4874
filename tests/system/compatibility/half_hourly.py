"""A program with schedules that either release can run: `python -m ...half_hourly embedded|worker TARGET JOURNAL`.

Each saga appends its id and its arguments to the journal.
"""

import asyncio
import signal
import sys
from datetime import date, datetime, timedelta
from pathlib import Path

from amends import ParticipantServer, RunningSaga, Schedule, Service, current_step, embedded

DAY = timedelta(days=1)
HALF_HOURLY = "*/30 * * * *"
TENANTS = ("acme", "globex")

office = Service("upgraded.Office", barrier=False)


@office.step
def record(arguments: str) -> None:
    with Path(sys.argv[3]).open("a", encoding="utf-8") as journal:
        journal.write(f"{current_step().saga_id}\t{arguments}\n")


@office.step(read_only=True)
async def tenants() -> list[str]:
    return list(TENANTS)


@office.saga(timeout=DAY, schedule=Schedule(HALF_HOURLY, zone="UTC"))
async def pulse(saga: RunningSaga, tick: datetime) -> None:
    await saga.retriable(record(f"{tick:%H:%M}"))


@office.saga(timeout=DAY, schedule=Schedule(HALF_HOURLY, zone="UTC", catch_up=DAY))
async def sweep(saga: RunningSaga, tick: datetime) -> None:
    await saga.retriable(record(f"{tick:%H:%M}"))


@office.saga(timeout=DAY, schedule=Schedule(HALF_HOURLY, zone="UTC", catch_up=DAY, for_each=tenants))
async def reconcile(saga: RunningSaga, tenant: str, tick: datetime) -> None:
    await saga.retriable(record(f"{tenant} {tick:%H:%M}"))


@office.saga(timeout=DAY, schedule=Schedule("0 0 * * *", zone="UTC"))
async def report(saga: RunningSaga, day: date) -> None:
    await saga.retriable(record(f"{day}"))


@office.saga(timeout=DAY, schedule=Schedule("30 2,3 * * *", zone="Europe/Berlin"))
async def shift(saga: RunningSaga, tick: datetime) -> None:
    await saga.retriable(record(f"{tick:%H:%M}"))


async def serve_until_sigterm():
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    print("listening on 127.0.0.1:0", flush=True)  # noqa: T201 - the test waits for it
    await stopping.wait()


async def main(mode, target):
    if mode == "embedded":
        async with embedded(target, services=[office], name="office", settings={"sweep_interval_s": 0.5}):
            await serve_until_sigterm()
        return

    server = ParticipantServer("office", coordinator=target)
    server.add(office)
    async with server:
        await server.announced()
        await serve_until_sigterm()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:3]))
