"""A daily schedule for tests on real time. Its tick is half a day away, so none comes during a test."""

from copy import replace
from datetime import UTC, date, datetime, timedelta

from amends import ParticipantServer, RunningSaga, Schedule, Service
from amends_coordinator.engine.registry.code_history import CodeHistory

DAY = timedelta(days=1)
LAST_TICK = datetime.now(UTC) - DAY / 2
LAST_DAY = LAST_TICK.date()

books = Service("scheduled.Books", barrier=False)
# The short `catch_up` keeps the scheduler from starting the last tick.
NIGHTLY = Schedule(f"0 {LAST_TICK.hour} * * *", zone="UTC", catch_up=timedelta(minutes=5))


@books.saga(timeout=timedelta(hours=1), schedule=NIGHTLY)
async def reconcile(saga: RunningSaga, day: date) -> date:
    return day


@books.saga(timeout=timedelta(hours=1))
async def digest(saga: RunningSaga, customer: str) -> str:
    return customer


def books_worker(address, **options):
    server = ParticipantServer("books", coordinator=address, **options)
    server.add(books)
    return server


def release(cron, *, service="deployed.Books", timeout=timedelta(hours=1), **options):
    """Return one version of another service. Its saga has this schedule, or none."""
    books = Service(service, barrier=False)

    @books.saga(timeout=timeout, schedule=cron and Schedule(cron, "UTC", **options))
    async def nightly(saga: RunningSaga) -> None: ...

    return books


def miss_three_days(monkeypatch):
    """Make every schedule look as if it had been deployed three days earlier."""
    deployments = CodeHistory.deployments
    shift_us = 3 * DAY // timedelta(microseconds=1)

    def earlier(*arguments):
        return [replace(row, created_time=row.created_time - shift_us) for row in deployments(*arguments)]

    monkeypatch.setattr(CodeHistory, "deployments", earlier)
