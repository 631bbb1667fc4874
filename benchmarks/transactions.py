"""The form that the tutorial teaches: an embedded coordinator, and a saga function whose steps write to a database.

`python -m benchmarks.transactions STYLE URL` is its load generator, beside `benchmarks.peers.dbos_transactions`.
"""

import asyncio
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from amends import (
    Committed,
    Guarantee,
    Retry,
    RunningSaga,
    SagaClient,
    Service,
    __version__,
    barrier,
    current_step,
    embedded,
    embedded_sync,
)
from benchmarks.measuring import OneOrder
from benchmarks.peers import entries, worker
from benchmarks.peers.entries import Entry

TIMEOUT = timedelta(minutes=1)
SETTINGS = {"retention_s": 0}

sessions = sessionmaker()
async_sessions = async_sessionmaker()
blocking = Service("bench.Blocking", barrier=sessions, guarantee=Guarantee.KEY)
asynchronous = Service("bench.Async", barrier=async_sessions)


@dataclass
class Line:
    sku: str
    quantity: int


@blocking.transaction(timeout=TIMEOUT)
def book(session: Session, entry: Entry, fee: int) -> Entry:
    session.execute(entries.INSERT, entry.row(fee))
    return Entry(entry.account, entry.cents + fee)


@book.compensate
def unbook(session: Session, entry: Entry, fee: int) -> None:
    session.execute(entries.INSERT, Entry(entry.account, -entry.cents).row(-fee))


@blocking.saga(timeout=timedelta(hours=12))
async def order(saga: RunningSaga, entry: Entry) -> Entry:
    for fee in range(3):
        entry = await saga.call(book(entry, fee))
    return entry


@blocking.transaction(timeout=TIMEOUT)
def book_lines(session: Session, entry: Entry, lines: list[Line]) -> Entry:
    return book.function(session, entry, len(lines))


@book_lines.compensate
def unbook_lines(session: Session, entry: Entry, lines: list[Line]) -> None:
    unbook(session, entry, len(lines))


@blocking.saga(timeout=timedelta(hours=12))
async def large_order(saga: RunningSaga, entry: Entry, lines: list[Line]) -> Entry:
    """Only `make bench-cost` runs this one."""
    for _ in range(3):
        entry = await saga.call(book_lines(entry, lines))
    return entry


@blocking.step(retry=Retry(initial_delay=timedelta(milliseconds=1)))
def call_vendor(entry: Entry) -> None:
    if current_step().attempt == 1:
        raise ConnectionError(entry.account)


@blocking.saga(timeout=timedelta(hours=12))
async def retried_order(saga: RunningSaga, entry: Entry) -> None:
    """Only `make bench-cost` runs this one."""
    await saga.pivot(call_vendor(entry))


@asynchronous.transaction(timeout=TIMEOUT)
async def book_async(session: AsyncSession, entry: Entry, fee: int) -> Entry:
    await session.execute(entries.INSERT, entry.row(fee))
    return Entry(entry.account, entry.cents + fee)


@book_async.compensate
async def unbook_async(session: AsyncSession, entry: Entry, fee: int) -> None:
    await session.execute(entries.INSERT, Entry(entry.account, -entry.cents).row(-fee))


@asynchronous.saga(timeout=timedelta(hours=12))
async def async_order(saga: RunningSaga, entry: Entry) -> Entry:
    for fee in range(3):
        entry = await saga.call(book_async(entry, fee))
    return entry


def new_order() -> Any:
    return order(entries.own_entry())


def new_large_order() -> Any:
    entry = entries.own_entry()
    return large_order(entry, [Line(f"{entry.account}-{number}", number) for number in range(20)])


def new_retried_order() -> Any:
    return retried_order(entries.own_entry())


def check_committed(outcome: object) -> None:
    assert isinstance(outcome, Committed), f"unexpected outcome: {outcome}"


def running(client: SagaClient, new_saga: Callable[[], Any]) -> OneOrder:
    async def one() -> None:
        check_committed(await client.run(new_saga()))

    return one


def open_database(url: str, **options: object) -> None:
    """Create the tables, and connect the blocking steps."""
    engine = create_engine(url, **entries.POOL, **options)
    entries.create_table(engine)
    barrier.TABLES.create_all(engine)
    sessions.configure(bind=engine)


async def serve_async(url: str) -> None:
    async_sessions.configure(bind=create_async_engine(entries.with_driver(url), **entries.POOL))
    async with embedded(url, services=[asynchronous], name="bench", settings=SETTINGS) as client:
        await worker.serve_turns(running(client, lambda: async_order(entries.own_entry())), __version__)


def main(style: str, url: str) -> None:
    open_database(entries.with_driver(url))
    if style == "async":
        asyncio.run(serve_async(url))
        return

    with embedded_sync(url, services=[blocking], name="bench", settings=SETTINGS) as client:
        one = entries.in_threads(lambda: check_committed(client.run(new_order())))
        asyncio.run(worker.serve_turns(one, __version__))


if __name__ == "__main__":
    main(*sys.argv[1:])
