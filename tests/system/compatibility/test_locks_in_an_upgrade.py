"""Locks, reruns and waits with `until` beside a node of 0.4.0, which knows none of them (S14)."""

import asyncio
import os
import sys
from dataclasses import dataclass
from datetime import timedelta

import grpc
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

import amends
from amends import Committed, Compensated, CoordinatorError, Saga, SagaClient, outbox
from amends.v1.operator_service_pb2 import (
    RerunSagaRequest,
    RetryDeadLetterRequest,
    RunSagaNowRequest,
    TerminateSagaRequest,
)
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends_coordinator.ledger.factory import upgrade
from tests.support.ledger.servers import ask
from tests.support.processes import spawn_async
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.processes import coordinator
from tests.support.waiting import eventually

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(300)]

BOUND = timedelta(seconds=60)
LOCKS = "SELECT * FROM amends_lock ORDER BY saga_id"
GRANTED = "SELECT id FROM saga WHERE lock_time IS NOT NULL AND state = 'RUNNING'"
INTENTS = "SELECT * FROM intent WHERE saga_id <> 'control' ORDER BY saga_id"
OLD_WORKER = """
import asyncio, sys, amends
async def main():
    async with amends.embedded(sys.argv[1], services=[]):
        print("started", flush=True)
        await asyncio.to_thread(sys.stdin.read)
asyncio.run(main())
"""


@dataclass
class Order:
    account: str = "a"


@dataclass
class Approval:
    approved: bool


YES = Approval(approved=True)

locking = Saga("locking", input=Order)
locking.lock("account", locking.input.account)
locking.wait_for("approval", Approval)

patient = Saga("patient", input=Order)
patient.wait_for("approval", Approval, until=lambda approval: approval.approved)

parent = Saga("parent", input=Order)
parent.read_only("child", locking(parent.input))

plain = Saga("plain", input=Order, timeout=timedelta(seconds=4))
plain.wait_for("approval", Approval)


@pytest.fixture
async def old(release_0_4_0, postgres_database, tmp_path):
    await asyncio.to_thread(upgrade, postgres_database)
    released = python_path(release_0_4_0)
    node = coordinator(tmp_path, AMENDS_LEDGER_URL=postgres_database, AMENDS_NODE_NAME="old", PYTHONPATH=released)
    yield node
    await node.kill()


async def sweep(old):
    """Return once the released node has run a saga that it had to claim from the ledger."""
    async with SagaClient(old.address) as client:
        assert isinstance(await client.handle(plain, "control").wait(BOUND), Compensated)


async def test_a_rerun_waits_for_the_end_of_the_upgrade(old, postgres_database, tmp_path):
    """The released node would drop the link to the original when it writes the rerun."""
    late = Saga("late", input=Order, timeout=timedelta(seconds=60))
    late.sleep("nap", timedelta(seconds=30))
    request = RerunSagaRequest(saga_id="s", reason="test")

    await old.start()
    async with SagaClient(old.address) as client:
        handle = await client.start(late, Order(), saga_id="s")
        await handle.abort("test")
        assert isinstance(await handle.wait(BOUND), Compensated)

    async with (
        in_process_coordinator(tmp_path, ledger_url=postgres_database) as new,
        grpc.aio.insecure_channel(new.address) as channel,
    ):
        operator = OperatorServiceStub(channel)
        with pytest.raises(grpc.aio.AioRpcError, match=r"a rerun needs amends 0\.5\.0 on every node"):
            await operator.RerunSaga(request)
        assert await old.stop() == 0
        assert (await operator.RerunSaga(request)).started

    assert ask(postgres_database, "SELECT format FROM saga WHERE id = 's~re-run'") == [(7,)]


@pytest.mark.exhaustive
async def test_registration_waits_for_the_end_of_the_upgrade(old, postgres_database, tmp_path):
    await old.start()
    ((old_id,),) = ask(postgres_database, "SELECT node_id FROM node")
    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
        for saga in (locking, patient, parent):
            with pytest.raises(CoordinatorError, match=f"upgrade or stop each older node: {old_id}") as refusal:
                await new.client.start(saga, Order())
            assert refusal.value.reason == "NODE_TOO_OLD"
            assert refusal.value.status_code == grpc.StatusCode.FAILED_PRECONDITION

        await new.client.start(plain, Order())
        assert ask(postgres_database, "SELECT name FROM saga_definition") == [("plain",)]
        assert await old.stop() == 0

        for saga in (locking, patient):
            handle = await new.client.start(saga, Order())
            await handle.signal("approval", YES)
            await handle.result(BOUND)


@pytest.mark.exhaustive
async def test_outbox_keeps_a_refused_start_until_a_killed_node_is_fenced(old, postgres_database, tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    outbox.TABLES.create_all(engine)
    sessions = sessionmaker(engine)

    def errors():
        with sessions() as session:
            return list(session.scalars(text("SELECT last_error FROM amends_outbox")))

    with sessions.begin() as session:
        outbox.start_saga(locking, Order(), saga_id="s", session=session)
    await old.start()
    options = outbox.RelayOptions(maximum_delay=timedelta(seconds=1))

    async with (
        in_process_coordinator(tmp_path, ledger_url=postgres_database) as new,
        outbox.Relay(sessions, client=new.client, options=options),
    ):
        await eventually(lambda: "NODE_TOO_OLD" in str(errors()), what="the row records the refusal")
        await old.kill()
        await eventually(lambda: not errors(), what="the outbox is empty")
        await new.client.signal("s", "approval", YES)
        await new.client.handle(locking, "s").result(BOUND)

    engine.dispose()


@pytest.mark.exhaustive
async def test_embedded_coordinator_starts_beside_an_old_worker(release_0_4_0, postgres_database):
    """It migrates the ledger. Only its starts with new options fail, and only until that worker has stopped."""
    command = sys.executable, "-c", OLD_WORKER, postgres_database
    environment = os.environ | {"PYTHONPATH": python_path(release_0_4_0)}
    pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}

    async with spawn_async(*command, env=environment, **pipes) as worker:
        assert await worker.stdout.readline() == b"started\n"
        async with amends.embedded(postgres_database, services=[]) as client:
            with pytest.raises(CoordinatorError, match="NODE_TOO_OLD"):
                await client.start(locking, Order(), saga_id="s")

            worker.stdin.close()
            assert await worker.wait() == 0

            handle = await client.start(locking, Order(), saga_id="s")
            await handle.signal("approval", YES)
            await handle.result(BOUND)


async def assert_refuses_every_request(old):
    async with SagaClient(old.address) as client, grpc.aio.insecure_channel(old.address) as channel:
        operator = OperatorServiceStub(channel)
        for saga in (locking, patient, parent, locking.name, patient.name, parent.name):
            with pytest.raises(CoordinatorError, match=r"use a newer coordinator|can't be compiled"):
                await client.start(saga, locking.input_type(account="a"))
        for saga_id in ("holder", "waiter", "patient"):
            with pytest.raises(CoordinatorError, match="UNREADABLE"):
                await client.signal(saga_id, "approval", Approval(approved=False))
            with pytest.raises(grpc.aio.AioRpcError, match="DATA_LOSS"):
                await operator.TerminateSaga(TerminateSagaRequest(saga_id=saga_id, reason="test"))
            with pytest.raises(grpc.aio.AioRpcError, match="DATA_LOSS"):
                await operator.RunSagaNow(RunSagaNowRequest(saga_id=saga_id, reason="test"))


async def retry_dead_letters(new, saga_ids):
    operator = OperatorServiceStub(new.channel)
    for saga_id in saga_ids:
        for letter in (await new.client.get(saga_id)).dead_letters:
            assert letter.reason == letter.REASON_UNREADABLE
            await operator.RetryDeadLetter(RetryDeadLetterRequest(dead_letter_id=letter.dead_letter_id, reason="test"))


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_alone", [False, True], ids=["beside a new node", "alone"])
async def test_old_node_that_joins_later_leaves_the_queue_as_it_is(old, postgres_database, tmp_path, is_alone):
    """An old node that starts alone opens a dead letter for each of these sagas."""
    queue = ("holder", "waiter", "aborted", "last")
    async with in_process_coordinator(tmp_path, ledger_url=postgres_database, stop_grace_s=0.1) as new:
        for saga_id in queue:
            await new.client.start(locking, Order(), saga_id=saga_id)
        await new.client.start(patient, Order(), saga_id="patient")
        await new.client.start(parent, Order("other"), saga_id="parent")
        await eventually(lambda: len(ask(postgres_database, INTENTS)) == 4, what="four sagas wait in a step")
        await eventually(lambda: not ask(postgres_database, "SELECT 1 FROM amends_lock_check"), what="the grants end")
        if not is_alone:
            await old.start()
        await new.client.start(plain, Order(), saga_id="control")
    before = [ask(postgres_database, query) for query in (LOCKS, INTENTS)]
    if is_alone:
        await old.start()
    await sweep(old)
    await assert_refuses_every_request(old)
    async with SagaClient(old.address) as client:
        with pytest.raises(CoordinatorError, match="UNREADABLE"):
            await client.abort("aborted", "test")  # The abort is stored all the same.
    assert [ask(postgres_database, query) for query in (LOCKS, INTENTS)] == before
    assert bool(ask(postgres_database, "SELECT 1 FROM dead_letter WHERE saga_id = 'waiter'")) is is_alone
    assert sorted(ask(postgres_database, GRANTED)) == [("holder",), ("parent~child",)]

    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
        await new.client.start(locking, Order(), saga_id="newest")  # The registered version stays usable.
        await retry_dead_letters(new, reversed(queue))
        assert isinstance(await new.client.handle(locking, "aborted").wait(BOUND), Compensated)
        for saga_id in ("holder", "waiter", "last", "newest"):
            expected = {(saga_id,), ("parent~child",)}
            await eventually(lambda turn=expected: set(ask(postgres_database, GRANTED)) == turn, what=saga_id)
            await new.client.signal(saga_id, "approval", YES)
            assert isinstance(await new.client.handle(locking, saga_id).wait(BOUND), Committed)
