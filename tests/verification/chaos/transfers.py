"""Sagas with locks, their service, and the audit of S14.

Each round starts a transfer on a new account, two that race for another new account through different nodes, and two in
a row among a few hot accounts. Every step adds a row for each account in the transaction of its barrier. The order of
these rows is therefore the order of the effects.
"""

import asyncio
import itertools
import math
import random
import time
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

from sqlalchemy.orm import Session

from amends import Committed, Compensated, Rejected, Saga, Service, current_step
from amends.errors import CoordinatorUnavailableError, PastPointOfNoReturnError

BANK = "left"
"""The participant that serves the transfers."""
HOT_ACCOUNTS = ("hot-1", "hot-2", "hot-3", "hot-4")
MAX_IN_FLIGHT = 30
TIMEOUT = timedelta(minutes=10)
LOCK_TIMEOUTS = {"patient": TIMEOUT, "impatient": timedelta(seconds=1), "refusing": timedelta(0)}
PATIENCE = (*["patient"] * 6, "impatient", "refusing")
CREATE_TABLE = "CREATE TABLE IF NOT EXISTS entry (account, saga_id, kind)"


@dataclass
class Transfer:
    accounts: list[str]
    is_declined: bool


def _record(transfer, session, kind):
    for account in transfer.accounts:
        entry = (account, current_step().saga_id, kind)
        session.connection().exec_driver_sql("INSERT INTO entry VALUES (?, ?, ?)", entry)


class Bank:
    """The service, and a saga for each of `LOCK_TIMEOUTS`."""

    def __init__(self, database):
        self._database = database
        with database.transaction() as connection:
            connection.exec_driver_sql(CREATE_TABLE)
        self.service = Service("chaos.Bank", barrier=database.sessions)

        @self.service.transaction
        def reserve(transfer: Transfer, session: Session) -> Transfer:
            _record(transfer, session, "reserve")
            return transfer

        @reserve.compensate
        def release(transfer: Transfer, _response: Transfer | None, session: Session) -> None:
            _record(transfer, session, "release")

        @self.service.transaction
        def settle(transfer: Transfer, session: Session) -> None:
            if transfer.is_declined:
                raise Rejected("as scripted")
            _record(transfer, session, "settle")

        self.sagas = {}
        for name, lock_timeout in LOCK_TIMEOUTS.items():
            saga = Saga(name, input=Transfer, timeout=TIMEOUT, lock_timeout=lock_timeout)
            saga.lock("bank-account", saga.input.accounts)
            saga.step("reserve", reserve(saga.input))
            saga.pivot("settle", settle(saga.input))
            self.sagas[name] = saga

    def entries(self):
        """Return the (saga id, kind) pairs of each account, in the order of their commits."""
        entries = defaultdict(list)
        with self._database.engine.connect() as connection:
            for account, saga_id, kind in connection.exec_driver_sql("SELECT * FROM entry ORDER BY rowid"):
                entries[account].append((saga_id, kind))
        return entries


@dataclass
class Run:
    """One transfer, and what its client has seen. `end` is the outcome, or the error that stopped the client."""

    saga_id: str
    name: str
    transfer: Transfer
    aborts: bool
    sent_s: float
    acknowledged_s: float = math.inf
    is_aborted: bool = False
    end: object = None

    @property
    def has_timed_out(self):
        return isinstance(self.end, Compensated) and self.end.reason == "LOCK_TIMED_OUT"


class Transfers:
    """Starts transfers through each client in turn."""

    def __init__(self, bank, clients, seed):
        self.bank = bank
        self.runs = {}
        self.tasks = set()
        self._clients = itertools.cycle(clients)
        self._random = random.Random(seed)

    def start_round(self, number):
        if len(self.tasks) < MAX_IN_FLIGHT:
            self._spawn(self._start([f"alone-{number}"]))
            self._spawn(self._start([f"raced-{number}"]))
            self._spawn(self._start([f"raced-{number}", f"beside-{number}"]))
            self._spawn(self._start_two_in_a_row())

    def _spawn(self, coroutine):
        task = asyncio.create_task(coroutine)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    async def _start_two_in_a_row(self):
        shared, other = self._random.sample(HOT_ACCOUNTS, 2)
        await self._start([shared, other])
        await self._start([shared])

    async def _start(self, accounts):
        """Return once the start is acknowledged, and leave the rest to another task."""
        saga_id = f"transfer-{len(self.runs)}"
        transfer = Transfer(accounts, is_declined=self._random.random() < 0.3)
        aborts = self._random.random() < 0.1
        run = Run(saga_id, self._random.choice(PATIENCE), transfer, aborts, sent_s=time.monotonic())
        self.runs[saga_id] = run
        start = partial(next(self._clients).start, self.bank.sagas[run.name], transfer, saga_id=saga_id)
        try:
            handle = await until_answered(start)
        except Exception as error:  # noqa: BLE001 - the audit reports it
            run.end = error
            return
        run.acknowledged_s = time.monotonic()
        self._spawn(self._finish(run, handle))

    async def _finish(self, run, handle):
        try:
            if run.aborts:
                with suppress(PastPointOfNoReturnError):
                    await until_answered(handle.abort)
                    run.is_aborted = True
            run.end = await until_answered(handle.wait)
        except Exception as error:  # noqa: BLE001 - the audit reports it
            run.end = error


async def until_answered(send):
    """Repeat a request, because its client knows only one node, which may be dead or paused."""
    while True:
        with suppress(CoordinatorUnavailableError):
            return await send()


async def audit_transfers(system, transfers):
    """Return a (kind, description) pair for each violation."""
    runs = transfers.runs
    entries = transfers.bank.entries()
    created_times = dict(await system.query("SELECT id, created_time FROM saga WHERE id = ANY(%s)", list(runs)))
    findings = [("unfinished", f"{run.saga_id} has not ended") for run in runs.values() if run.end is None]
    problems = []
    for run in runs.values():
        if run.end is not None:
            problems += _outcome_problems(run, entries)
    for account, account_entries in entries.items():
        problems += turn_problems(account, [runs[saga_id] for saga_id, _ in account_entries], created_times)
    try:
        await system.until("SELECT 1 WHERE NOT EXISTS (TABLE amends_lock) AND NOT EXISTS (TABLE amends_lock_check)")
    except AssertionError:
        problems.append("amends_lock or amends_lock_check still has rows")
    return findings + [("inconsistent", problem) for problem in problems]


def _outcome_problems(run, entries):
    if run.has_timed_out:
        is_expected = run.name != "patient"
        allowed = [[]]
    elif run.transfer.is_declined or run.is_aborted:
        is_expected = isinstance(run.end, Compensated)
        allowed = [["reserve", "release"], []] if run.is_aborted else [["reserve", "release"]]
    else:
        is_expected = isinstance(run.end, Committed)
        allowed = [["reserve", "settle"]]
    if not is_expected:
        yield f"S12: an unexpected end of {run}"
    for account in run.transfer.accounts:
        kinds = [kind for saga_id, kind in entries.get(account, ()) if saga_id == run.saga_id]
        if kinds not in allowed:
            yield f"S3, S4: {account} has the entries {kinds} of {run}"


def turn_problems(account, writers, created_times):
    """Yield the violations of S14 on an account. `writers` has the run of each of its entries.

    The order holds only within the skew of the nodes' clocks, so it skips a pair that `created_times` has in reverse.
    """
    turns = [run for run, _ in itertools.groupby(writers)]
    for saga_id, count in Counter(run.saga_id for run in turns).items():
        if count > 1:
            yield f"S14: {saga_id} overlaps another saga on {account}"
    for first, second in itertools.combinations(turns, 2):
        if second.acknowledged_s < first.sent_s and created_times[second.saga_id] < created_times[first.saga_id]:
            yield f"S14: {first.saga_id} has passed {second.saga_id} on {account}"


async def count_waits(system, transfers):
    """Return how many transfers found their locks free, got them after a wait, or never got them."""
    statement = """
        SELECT count(*) FILTER (WHERE lock_time = created_time), count(*) FILTER (WHERE lock_time > created_time),
            count(*) FILTER (WHERE lock_time IS NULL)
        FROM saga WHERE id = ANY(%s)
    """
    (counts,) = await system.query(statement, list(transfers.runs))
    return dict(zip(("free", "waited", "gave_up"), counts, strict=True))
