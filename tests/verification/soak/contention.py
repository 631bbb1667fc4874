"""Runs crossing transfers among ten accounts on PostgreSQL, and kills the participant halfway.

READ COMMITTED and SERIALIZABLE run side by side, each with its own PostgreSQL, coordinator and participant. Every 25th
transfer is rejected at its pivot, so compensations contend too.

PostgreSQL keeps its default `deadlock_timeout`, so each deadlock holds its locks for a second. The first 150 transfers
stay within five pairs of accounts. Many of them deadlock, for longer than a step's retry budget. At that pace the run
would take a quarter of an hour, so the others use any two accounts. `--short` runs only the first 40.

These counts must be zero:

* `needless_rollbacks`: valid transfers that rolled back.
* `wrong_balances`: accounts whose balance is not the sum of the committed transfers.

The run also fails if a saga ends in any other wrong way, if PostgreSQL aborted no transaction, or if the participant
logged an error. The short form ends before a retry budget does, so it relies on that last check.
"""

import asyncio
import random
import re
import shutil
import time
from collections import Counter
from contextlib import AsyncExitStack, suppress
from datetime import timedelta
from pathlib import Path

from sqlalchemy import Engine, insert, select

from amends import SagaClient, WaitTimeoutError, barrier
from tests.support.barrier.drivers import PSYCOPG, with_scheme
from tests.support.engines import outside_engine
from tests.support.postgres import NOT_TESTED, PostgresServer, find_package
from tests.support.scenarios.processes import Process
from tests.verification.soak.accounts import ACCOUNTS, TABLES, TRANSFER, Transfer
from tests.verification.soak.audit import audit_transfers
from tests.verification.soak.load import BOUND_S, DECLINED_EVERY

FULL = 2_000
SHORT = 40
"""The number of transfers at each isolation level."""
ISOLATION_LEVELS = ("READ COMMITTED", "SERIALIZABLE")
ACCOUNT_COUNT = 10
PARALLEL_SAGAS = 150
PAIRED_TRANSFERS = 150
SEED = 1
FAILURES = ("needless_rollbacks", "wrong_balances")


def draw_transfers(count: int) -> dict[str, Transfer]:
    """Return random transfers by saga id."""
    chance = random.Random(SEED)
    transfers = {}
    for number in range(count):
        source, target = chance.sample(range(ACCOUNT_COUNT), 2)
        if number < PAIRED_TRANSFERS:
            target = ACCOUNT_COUNT - 1 - source
        amount = chance.randint(1, 1_000)
        transfers[f"transfer-{number}"] = Transfer(source, target, amount, valid=number % DECLINED_EVERY != 0)
    return transfers


def open_accounts(engine: Engine) -> None:
    """Create the tables, and accounts with a balance of zero. An account may be overdrawn."""
    barrier.TABLES.create_all(engine)
    TABLES.create_all(engine)
    with engine.begin() as connection:
        connection.execute(insert(ACCOUNTS), [{"id": number, "balance": 0} for number in range(ACCOUNT_COUNT)])


def read_balances(engine: Engine) -> dict[int, int]:
    with engine.connect() as connection:
        return {account.id: account.balance for account in connection.execute(select(ACCOUNTS))}


async def run_transfers(client: SagaClient, participant: Process, transfers: dict[str, Transfer]) -> dict[str, str]:
    """Return the name of each saga's outcome. A saga that does not finish in time stops its sender."""
    outcomes: dict[str, str] = {}
    remaining = iter(transfers.items())

    async def send() -> None:
        with suppress(WaitTimeoutError):
            for name, transfer in remaining:
                outcome = await client.run(TRANSFER, transfer, saga_id=name, wait_timeout=timedelta(seconds=BOUND_S))
                outcomes[name] = type(outcome).__name__
                if len(outcomes) == len(transfers) // 2:
                    await participant.kill()
                    await participant.start()

    await asyncio.gather(*(send() for _ in range(PARALLEL_SAGAS)))
    return outcomes


async def contend(data: Path, postgres: PostgresServer, isolation: str, count: int) -> Counter[str]:
    """Run and audit the transfers at one isolation level."""
    await asyncio.to_thread(data.mkdir, parents=True)
    transfers = draw_transfers(count)
    url = with_scheme(postgres.url(postgres.create_database()), PSYCOPG)
    async with AsyncExitStack() as stack:
        engine = stack.enter_context(outside_engine(url))
        open_accounts(engine)
        settings = {"AMENDS_LEDGER_URL": f"sqlite:///{data}/ledger.db", "AMENDS_PORT": "0"}
        coordinator = Process(["amends_coordinator"], settings, data / "coordinator.log", forked=True)
        await coordinator.start()
        stack.push_async_callback(coordinator.kill)
        command = [f"{__package__}.accounts", coordinator.address, "{port}"]
        environment = {"SOAK_BANK_URL": url, "SOAK_ISOLATION": isolation}
        participant = Process(command, environment, data / "participant.log", forked=True)
        await participant.start()
        stack.push_async_callback(participant.kill)
        client = await stack.enter_async_context(SagaClient(coordinator.address))
        began_s = time.monotonic()
        outcomes = await run_transfers(client, participant, transfers)
        took_s = time.monotonic() - began_s
        figures, wrong = audit_transfers(transfers, outcomes, read_balances(engine))
    log = postgres.log()
    deadlocks = log.count("ERROR:  deadlock detected")
    serialization_failures = log.count("ERROR:  could not serialize access")
    if error_count := len(re.findall(r"^ERROR:", participant.log_text(), re.MULTILINE)):
        wrong.append(f"the participant logged {error_count} errors")
    print(f"{data.name}: took={took_s:.1f}s {deadlocks=} {serialization_failures=}", flush=True)
    if wrong:
        print(f"{data.name}: {len(wrong)} results are wrong; the logs are in {data}", *wrong[:5], sep="\n  ")
    return figures + Counter(wrong=len(wrong), conflicts=deadlocks + serialization_failures)


async def main(data: Path, *, short: bool) -> int:
    package = find_package()
    if package is None:
        print(f"contention: {NOT_TESTED}")
        return 1
    shutil.rmtree(data, ignore_errors=True)
    async with AsyncExitStack() as stack:
        runs = []
        for isolation in ISOLATION_LEVELS:
            postgres = PostgresServer(package)
            stack.callback(postgres.stop)
            folder = data / isolation.lower().replace(" ", "_")
            runs.append(contend(folder, postgres, isolation, SHORT if short else FULL))
        figures = sum(await asyncio.gather(*runs), Counter())
    # One level alone may see no conflict on a busy machine, which runs few steps at a time.
    if not figures["conflicts"]:
        print("contention: PostgreSQL aborted no transaction, so the run proves nothing")
        figures["wrong"] += 1
    print("contention:", *(f"{name}={figures[name]}" for name in ("sagas", *FAILURES)))
    return int(figures["wrong"] > 0)
