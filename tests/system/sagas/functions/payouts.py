"""A payout batch and its accounts as processes: `python -m MODULE batches|accounts COORDINATOR PORT`.

The accounts are behind a barrier, in the folder `PAYOUT_DATA`. The money leaves through the HTTP API at `PAYOUT_API`.
"""

import asyncio
import os
import sys
from datetime import timedelta

import httpx
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, sessionmaker

from amends import Guarantee, ParticipantServer, RunningSaga, Service, StepFailed
from amends.http import send

FEE = 3
PARALLEL_PAYOUTS = 5

sessions = sessionmaker()
accounts = Service("payouts.Accounts", barrier=sessions)
batches = Service("payouts.Batches", guarantee=Guarantee.KEY, barrier=False, ignore_database_writes=True)
api = httpx.AsyncClient(base_url=os.environ.get("PAYOUT_API", ""), trust_env=False)


def open_accounts(data):
    return create_engine(f"sqlite:///{data}/accounts.db", connect_args={"timeout": 30})


def add_entry(session, payee, cents):
    session.execute(text("INSERT INTO entry VALUES (:payee, :cents)"), {"payee": payee, "cents": cents})


@accounts.transaction
def debit(session: Session, payee: int, cents: int) -> None:
    add_entry(session, payee, -cents)


@debit.compensate
def credit(session: Session, payee: int, cents: int) -> None:
    add_entry(session, payee, cents)


@batches.step
async def begin() -> None:
    """Its success is the point of no return."""


@batches.step
async def reserve(payee: int) -> None:
    await send(api, "POST", f"/reserve/{payee}/0")


@reserve.compensate
async def release(payee: int) -> None:
    await send(api, "POST", f"/release/{payee}/0")


@batches.step
async def pay_out(payee: int, cents: int) -> None:
    await send(api, "POST", f"/pay/{payee}/{cents}", rejected={422: "CLOSED"}, sealed={422})


@batches.saga(timeout=timedelta(days=1))
async def pay_all(saga: RunningSaga, amounts: list[int]) -> list[int]:
    slots = asyncio.Semaphore(PARALLEL_PAYOUTS)
    unpaid = []

    async def pay(payee, cents):
        try:
            async with slots, saga.savepoint():
                await saga.call(debit(payee, cents))
                await saga.call(reserve(payee))
                await saga.call(debit(payee, FEE))
                await saga.call(pay_out(payee, cents))
        except StepFailed:
            unpaid.append(payee)

    await saga.pivot(begin())
    await asyncio.gather(*(pay(payee, cents) for payee, cents in enumerate(amounts)))
    return sorted(unpaid)


async def serve(name, coordinator, port):
    sessions.configure(bind=open_accounts(os.environ["PAYOUT_DATA"]))
    server = ParticipantServer(name, coordinator=coordinator, port=int(port))
    server.add(accounts if name == "accounts" else batches)
    await server.start()
    await server.announced()
    print(f"listening on 127.0.0.1:{server.port}", flush=True)  # noqa: T201 - the parent waits for this line.
    await server.serve()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
