"""A program that leaves schedules of every unit, with ended and running periods, a `for_each` and a pause.

A restore cannot move the date in a period's id, so the program backfills its periods at fixed dates.
"""
# ruff: noqa: ASYNC240 - the file is tiny

import asyncio
from datetime import date, datetime, timedelta
from pathlib import Path

import grpc

from amends import RunningSaga, SagaClient, Schedule, Service, Signal, TryLater
from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.support.waiting import eventually
from tests.system.compatibility import journal
from tests.system.compatibility.depot import until_intent
from tests.system.compatibility.workers import serving

DAY = timedelta(days=1)
BOUND_S = 120
ZONE = "Europe/Berlin"
DIRECTORY_DOWN = Path("directory_down")
"""While this file exists, a tick of `reconcile` cannot list its tenants."""

office = Service("scheduled.Office", barrier=False)
approved = Signal("approved")


@office.step
async def mail(message: str) -> None:
    journal.record(message)


@office.step(read_only=True)
async def active_tenants() -> list[str]:
    if DIRECTORY_DOWN.exists():
        journal.record("directory down")
        raise TryLater("the directory is down", timedelta(seconds=1))
    return ["acme", "Müller & Söhne"]  # The second key is no valid part of an id.


@office.saga(timeout=DAY, signals=[approved], schedule=Schedule("30 2 * * *", zone=ZONE))
async def report(saga: RunningSaga, day: date) -> str:
    await saga.retriable(mail(f"report for {day}"))
    await saga.receive(approved)
    return day.isoformat()


@office.saga(timeout=DAY, signals=[approved], schedule=Schedule("30 2 * * *", zone=ZONE, for_each=active_tenants))
async def reconcile(saga: RunningSaga, tenant: str, day: date) -> str:
    if tenant != "acme":
        await saga.receive(approved)
    return f"{tenant} {day}"


@office.saga(timeout=DAY, schedule=Schedule("0 3 1 * *", zone=ZONE))
async def invoice(_: RunningSaga) -> None:
    pass


@office.saga(timeout=DAY, schedule=Schedule("0 3 * * 1", zone=ZONE))
async def digest(_: RunningSaga) -> None:
    pass


@office.saga(timeout=DAY, signals=[approved], schedule=Schedule("0 */6 * * *", zone=ZONE))
async def shift(saga: RunningSaga, tick: datetime) -> str:
    await saga.receive(approved)
    return f"{tick:%H:%M} {tick.tzinfo}"


@office.saga(timeout=DAY, schedule=Schedule("* * * * *", zone="UTC", catch_up=timedelta(hours=1)))
async def pulse(_: RunningSaga) -> None:
    pass


@office.saga(timeout=DAY, schedule=Schedule("* * * * *", zone="UTC"))
async def sweep(_: RunningSaga) -> None:
    pass


BACKFILLS = {
    "invoice": ("2024-01-01", "2024-01-01"),
    "digest": ("2024-01-08", "2024-01-08"),
    "report": ("2024-01-08", "2024-01-09"),
    "reconcile": ("2024-01-08", "2024-01-08"),
    "shift": ("2024-01-08T06:00", "2024-01-08T06:00"),
    "pulse": ("2024-01-08T05:15", "2024-01-08T05:15"),
}


async def backfill(operator, name, first, last):
    return await operator.RunSchedule(pb.RunScheduleRequest(name=name, first=first, last=last, reason="backfill"))


async def sagas_of_tick(client, tick_id):
    """Return the ids of the sagas that a tick of `reconcile` has started. That of "acme" comes first."""
    return sorted([saga.saga_id async for saga in client.list(labels={"amends.tick": tick_id})])


async def begin(address):
    async with (
        serving("office", address, office),
        SagaClient(address) as client,
        grpc.aio.insecure_channel(address) as channel,
        asyncio.timeout(BOUND_S),
    ):
        operator = OperatorServiceStub(channel)
        await operator.PlaceHold(pb.PlaceHoldRequest(scope="SCOPE_SCHEDULE", target="sweep", reason="maintenance"))
        for name, (first, last) in BACKFILLS.items():
            await backfill(operator, name, first, last)

        await client.signal("report-2024-01-08", approved)
        for saga_id in ("invoice-2024-01", "digest-2024-W02", "report-2024-01-08", "pulse-2024-01-08T0515Z"):
            await client.handle(saga_id.partition("-")[0], saga_id).wait()
        for saga_id in ("report-2024-01-09", "shift-2024-01-08T05Z"):
            await until_intent(client, saga_id, "approved-1")

        await client.handle("reconcile_tick", "reconcile-2024-01-08").wait()
        ended_id, waiting_id = await sagas_of_tick(client, "reconcile-2024-01-08")
        await client.handle(reconcile, ended_id).wait()
        await until_intent(client, waiting_id, "approved-1")

        DIRECTORY_DOWN.touch()
        await backfill(operator, "reconcile", "2024-01-09", "2024-01-09")
        await eventually(lambda: journal.calls_of("reconcile-2024-01-09"), what="the tick's first attempt")
