"""A bank whose steps lock two accounts in either order. Run it to serve them on the database `SOAK_BANK_URL`.

The engine has the default pool, and the isolation level `SOAK_ISOLATION`.
"""

import asyncio
import logging
import os
import sys
import time
from dataclasses import dataclass

from sqlalchemy import Column, Integer, MetaData, Table, create_engine, update
from sqlalchemy.orm import Session, sessionmaker

from amends import ParticipantServer, Rejected, Saga, Service

WORK_S = 0.02
"""The time between a step's two locks. Without it, the number of deadlocks would depend on the scheduler."""

TABLES = MetaData()
ACCOUNTS = Table("account", TABLES, Column("id", Integer, primary_key=True), Column("balance", Integer, nullable=False))


@dataclass
class Transfer:
    source: int
    target: int
    amount: int
    valid: bool


def add(session: Session, account: int, amount: int) -> None:
    session.execute(update(ACCOUNTS).where(ACCOUNTS.c.id == account).values(balance=ACCOUNTS.c.balance + amount))


sessions = sessionmaker()
bank = Service("soak.Bank", barrier=sessions)


@bank.transaction
def move(transfer: Transfer, session: Session) -> None:
    add(session, transfer.source, -transfer.amount)
    time.sleep(WORK_S)
    add(session, transfer.target, transfer.amount)


@move.compensate
def move_back(transfer: Transfer, response: None, session: Session) -> None:
    add(session, transfer.target, -transfer.amount)
    time.sleep(WORK_S)
    add(session, transfer.source, transfer.amount)


@bank.transaction
def approve(transfer: Transfer, session: Session) -> None:
    if not transfer.valid:
        raise Rejected("the transfer is not approved", reason="NOT_APPROVED")


TRANSFER = Saga("transfer", input=Transfer)
TRANSFER.step("move", move(TRANSFER.input))
TRANSFER.pivot("approve", approve(TRANSFER.input))


async def serve(coordinator: str, port: int) -> None:
    engine = create_engine(os.environ["SOAK_BANK_URL"], isolation_level=os.environ["SOAK_ISOLATION"])
    sessions.configure(bind=engine)
    server = ParticipantServer("bank", coordinator=coordinator, port=port)
    server.add(bank)
    await server.start()
    print(f"listening on 127.0.0.1:{server.port}", flush=True)
    await server.serve()


if __name__ == "__main__":
    logging.basicConfig()
    asyncio.run(serve(sys.argv[1], int(sys.argv[2])))
