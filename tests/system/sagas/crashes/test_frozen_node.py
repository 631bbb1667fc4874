"""With default settings, each request that is safe to repeat reaches a healthy node when its own gets SIGSTOP.

Every case connects to the first node, awaits `freeze`, and then makes its request. The cases run at once, because
each waits for a default timeout. tests/sdk/client/rpc/test_failover.py has their short forms.
"""

import asyncio
import os
import signal
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass

import httpx
import pytest

from agent_shop.database import open_database, sessions
from amends import Committed, ParticipantServer, Saga, SagaClient, Service, SyncSagaClient, outbox
from amends._client.connection import failover
from amends.cli import connection
from amends.cli.console.app import create_app
from amends.cli.console.config import Config
from amends.cli.console.visit import Backend
from amends.cli.operator.bulk import BulkRun
from amends.errors import SagaNotFoundError
from amends.v1.operator_service_pb2 import ListDeadLettersRequest, ListHoldsRequest, RetryDeadLetterRequest
from amends.v1.registry_service_pb2 import ListParticipantsRequest
from tests.support.scenarios.processes import coordinator
from tests.support.waiting import pause

pytestmark = [pytest.mark.exhaustive, pytest.mark.crash, pytest.mark.timeout(240)]

BOUND_S = 60


@dataclass
class Order:
    pass


desk = Service("test.Desk", barrier=False)


@desk.step
async def accept(_: Order) -> None:
    pass


def approval(name="approval"):
    saga = Saga(name, input=Order)
    saga.wait_for("approve", Order)
    return saga


class Case:
    def __init__(self, name, client, healthy, barrier):
        self.saga_id = name
        self.client = client
        self.target = client.target
        self.healthy = healthy
        self._barrier = barrier

    async def freeze(self):
        await self._barrier.wait()
        await self._barrier.wait()

    async def approve(self):
        await self.healthy.signal(self.saga_id, "approve", Order())


async def known_definition(case):
    await case.freeze()
    await case.client.start(approval(), Order())


async def new_definitions(case):
    await case.freeze()
    await asyncio.gather(*(case.client.start(approval(f"new-{number}"), Order()) for number in range(3)))


async def blocking_client(case):
    with SyncSagaClient(case.target) as client:
        await asyncio.to_thread(client.get, case.saga_id)
        await case.freeze()
        await asyncio.to_thread(client.start, approval("blocking"), Order())


async def run(case):
    saga = Saga("run", input=Order)
    saga.pivot("accept", accept(saga.input))
    await case.freeze()
    assert isinstance(await case.client.run(saga, Order()), Committed)


async def get(case):
    await case.freeze()
    await case.client.get(case.saga_id)


async def impatient_caller(case):
    await case.freeze()
    while True:
        try:
            return await asyncio.wait_for(case.client.get(case.saga_id), 1)
        except TimeoutError:
            await pause(12)  # No call is open when a keepalive ping is due.


async def list_sagas(case):
    await case.freeze()
    assert [saga async for saga in case.client.list()]


async def abort(case):
    await case.freeze()
    await case.client.abort(case.saga_id)


async def send_signal(case):
    await case.freeze()
    await case.client.signal(case.saga_id, "approve", Order())


async def wait(case):
    await case.freeze()
    await case.approve()
    assert isinstance(await case.client.handle(approval(), case.saga_id).wait(), Committed)


async def watch(case):
    async with aclosing(case.client.watch(case.saga_id)) as versions:
        await anext(versions)
        await case.freeze()
        await case.approve()
        assert [saga async for saga in versions]


async def open_saga(case):
    await case.freeze()
    async with case.client.open() as saga:
        await saga.call("accept", accept(Order()), compensation=accept(Order()))


async def driven_step(case):
    async with case.client.open() as saga:
        await case.freeze()
        await saga.call("accept", accept(Order()), compensation=accept(Order()))


async def relay(case):
    async with outbox.Relay(sessions, client=case.client):
        await case.freeze()
        with sessions.begin() as session:
            outbox.start_saga(approval("relayed"), Order(), saga_id="relayed", session=session)
        while True:
            try:
                return await case.healthy.get("relayed")
            except SagaNotFoundError:
                await pause(0.5)


async def registration(case):
    server = ParticipantServer("late", coordinator=case.target)
    server.add(idle_service("test.Late"))
    await case.freeze()
    async with server:
        await server.announced()


async def deregistration(case):
    server = ParticipantServer("leaving", coordinator=case.target)
    server.add(idle_service("test.Leaving"))
    async with server:
        await server.announced()
        await case.freeze()
    async with connection.connect(case.healthy.target) as api:
        page = await api.call(api.registry.ListParticipants, ListParticipantsRequest())
    assert not any(each.instances for each in page.participants if each.name == "leaving")


async def command(case):
    await case.freeze()
    await asyncio.to_thread(connection.call, case.target, lambda api: api.operator.ListHolds, ListHoldsRequest())


async def bulk_command(case):
    await case.freeze()
    async with connection.connect(case.target) as api:
        await BulkRun(api, RetryDeadLetterRequest(reason="back")).select(ListDeadLettersRequest())


async def console(case):
    async with aclosing(Backend(Config(coordinator=case.target))) as backend:
        transport = httpx.ASGITransport(create_app(backend))
        async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:7080") as browser:
            assert (await browser.get("/sagas")).status_code == 200
            await case.freeze()
            assert (await browser.get("/sagas")).status_code == 200


def idle_service(name):
    service = Service(name, barrier=False)

    @service.step
    async def idle(_: Order) -> None:
        pass

    return service


CASES = (
    *(known_definition, new_definitions, blocking_client, run, get, impatient_caller, list_sagas, abort, send_signal),
    *(wait, watch, open_saga, driven_step, relay, registration, deregistration, command, bulk_command, console),
)


async def test_requests_reach_the_healthy_node(tmp_path, postgres_ledger, monkeypatch):
    monkeypatch.setattr(failover.random, "shuffle", lambda _: None)
    async with AsyncExitStack() as stack:
        stack.enter_context(open_database(tmp_path / "app.db"))
        outbox.TABLES.create_all(sessions.kw["bind"])

        frozen, spare = (coordinator(tmp_path, AMENDS_LEDGER_URL=postgres_ledger) for _ in range(2))
        for node in (frozen, spare):
            stack.push_async_callback(node.kill)
            await node.start()
        target = f"{frozen.address},{spare.address}"
        healthy = await stack.enter_async_context(SagaClient(spare.address))
        server = ParticipantServer("desk", coordinator=target)
        server.add(desk)
        await stack.enter_async_context(server)

        barrier = asyncio.Barrier(len(CASES) + 1)
        tasks = {}
        for play in CASES:
            name = play.__name__
            client = await stack.enter_async_context(SagaClient(target))
            await client.start(approval(), Order(), saga_id=name)
            tasks[name] = asyncio.create_task(play(Case(name, client, healthy, barrier)))

        await barrier.wait()
        os.kill(frozen.pid, signal.SIGSTOP)
        await barrier.wait()
        ends = await asyncio.gather(
            *(asyncio.wait_for(task, BOUND_S) for task in tasks.values()), return_exceptions=True
        )

    assert {name: end for name, end in zip(tasks, ends, strict=True) if isinstance(end, BaseException)} == {}
