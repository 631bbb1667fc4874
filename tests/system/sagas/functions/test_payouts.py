"""A batch of 100 payouts in savepoints, on two nodes, with declines, lost replies and kills during an undo."""

import asyncio
import re
from collections import defaultdict
from contextlib import AsyncExitStack, closing, suppress
from datetime import timedelta

import pytest
from sqlalchemy import text

from amends import SagaClient, barrier
from amends_coordinator.ledger.factory import upgrade
from tests.support.scenarios.processes import Process, coordinator
from tests.system.sagas.functions import payouts
from tests.system.sagas.functions.payouts import FEE, open_accounts, pay_all

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

BOUND = timedelta(seconds=180)
AMOUNTS = list(range(1_000, 1_100))
DECLINED = range(3, 100, 7)
LOSE_REPLIES = (5, 10, 31, 40, 52, 77, 90)
"""Each call for these payees loses its first reply. Three of them are declined too."""
VICTIMS = {17: ("first", "batches"), 66: ("second", "accounts")}
"""The processes that die in the middle of a payee's undo, between its two credits."""


class Bank:
    """An HTTP API that applies each idempotency key once."""

    def __init__(self):
        self.effects = defaultdict(list)
        self.withheld = asyncio.Queue()
        self._keys = set()

    async def answer(self, reader, writer):
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            _, verb, payee, cents = head.split()[1].split("/")
            key = re.search(r"(?i)idempotency-key: (\S+)", head)[1]
            if status := await self._apply(key, verb, int(payee), int(cents)):
                writer.write(b"HTTP/1.1 %d Done\r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % status)

    async def _apply(self, key, verb, payee, cents):
        """Return the status, or None to lose the reply."""
        status = 422 if verb == "pay" and payee in DECLINED else 200
        if key in self._keys:
            return status
        self._keys.add(key)
        if status == 200:
            self.effects[payee].append((verb, cents))

        if verb == "release" and payee in VICTIMS:
            self.withheld.put_nowait(payee)
            await self.withheld.join()
        return None if payee in LOSE_REPLIES else status


@pytest.fixture
def database(tmp_path):
    engine = open_accounts(tmp_path)
    barrier.TABLES.create_all(engine)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE entry (payee INT, cents INT)"))
    yield engine
    engine.dispose()


def entries_of(database, payee):
    with database.connect() as connection:
        query = text("SELECT cents FROM entry WHERE payee = :payee ORDER BY rowid")
        return connection.scalars(query, {"payee": payee}).all()


@pytest.fixture
async def system(database, postgres_database, tmp_path):
    await asyncio.to_thread(upgrade, postgres_database)
    settings = {"AMENDS_LEDGER_URL": postgres_database, "AMENDS_LEASE_TTL_S": "4", "AMENDS_HEARTBEAT_INTERVAL_S": "0.5"}
    bank = Bank()
    processes = {}

    async def start(name, process):
        processes[name] = process
        stack.push_async_callback(process.kill)
        await process.start()

    async with await asyncio.start_server(bank.answer, "127.0.0.1") as api, AsyncExitStack() as stack:
        for name in ("first", "second"):
            (tmp_path / name).mkdir()
            await start(name, coordinator(tmp_path / name, AMENDS_NODE_NAME=name, **settings))
        nodes = ",".join(node.address for node in processes.values())

        _, port = api.sockets[0].getsockname()
        environment = {"PAYOUT_DATA": str(tmp_path), "PAYOUT_API": f"http://127.0.0.1:{port}"}
        for name in ("accounts", "batches"):
            arguments = [payouts.__name__, name, nodes, "{port}"]
            await start(name, Process(arguments, environment, tmp_path / f"{name}.log", forked=True))
        yield await stack.enter_async_context(SagaClient(nodes)), bank, processes


async def test_each_payee_is_paid_once_or_gets_everything_back(system, database):
    """S3 and S4: a block is undone whole and once, and no other block with it."""
    client, bank, processes = system
    handle = await client.start(pay_all(AMOUNTS))

    for _ in VICTIMS:
        payee = await asyncio.wait_for(bank.withheld.get(), BOUND.total_seconds())
        try:
            for name in VICTIMS[payee]:
                await processes[name].kill()
            assert entries_of(database, payee) == [-AMOUNTS[payee], -FEE, FEE]
        finally:
            bank.withheld.task_done()
        for name in VICTIMS[payee]:
            await processes[name].start()

    assert await handle.result(BOUND) == list(DECLINED)
    saga = await handle.get()
    assert not saga.unproven
    assert list(saga.dead_letters) == []

    for payee, cents in enumerate(AMOUNTS):
        if payee in DECLINED:
            assert entries_of(database, payee) == [-cents, -FEE, FEE, cents]
            assert bank.effects[payee] == [("reserve", 0), ("release", 0)]
        else:
            assert entries_of(database, payee) == [-cents, -FEE]
            assert bank.effects[payee] == [("reserve", 0), ("pay", cents)]
