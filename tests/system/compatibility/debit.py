"""An embedded bank that debits 10 once: `python -m tests.system.compatibility.debit LEDGER_URL DATABASE [crash]`.

With `crash`, it is killed just after the debit has committed. Otherwise it prints the saga's outcome.
"""

import logging
import os
import signal
import sys
from dataclasses import dataclass

from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import Session, sessionmaker

import amends
from amends import barrier

ledger_url, database, *crash = sys.argv[1:]
engine = create_engine(f"sqlite:///{database}")
sessions = sessionmaker(engine)
accounts = amends.Service("bank.Accounts", barrier=sessions)


@dataclass
class Debit:
    amount: int = 10


@accounts.transaction
def debit(session: Session, request: Debit) -> None:
    session.execute(text("INSERT INTO debit VALUES (:amount)"), {"amount": request.amount})
    if crash:
        event.listen(session, "after_commit", lambda _: os.kill(os.getpid(), signal.SIGKILL))


withdraw = amends.Saga("withdraw", input=Debit)
withdraw.pivot("debit", debit(withdraw.input))

logging.basicConfig()
with engine.begin() as connection:
    connection.execute(text("CREATE TABLE IF NOT EXISTS debit (amount integer)"))
    barrier.TABLES.create_all(connection)

settings = {"lease_ttl_s": 3, "heartbeat_interval_s": 0.2, "sweep_interval_s": 0.1}
with amends.embedded_sync(ledger_url, services=[accounts], name="bank", settings=settings) as client:
    outcome = client.run(withdraw, Debit(), saga_id="withdrawal-1")
    sys.stdout.write(type(outcome).__name__)
