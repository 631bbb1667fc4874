"""`RerunSaga` in embedded mode: what it starts, what it refuses, and how it meets locks, holds and retention."""

import asyncio
import json
import re
import sqlite3
from contextlib import closing, suppress
from dataclasses import dataclass, make_dataclass
from datetime import timedelta

import grpc
import pytest

import amends
from amends import Committed, Compensated, Rejected, Retry, Saga, Service
from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends_coordinator.ledger.sql.ledger import SqlLedger
from tests.support.api.refusals import refused
from tests.support.waiting import eventually, pause
from tests.system.sagas.reruns.shop import ORDER, Go, Order, order_saga, provider, roll_back, shop

pytestmark = pytest.mark.slow

mail = Service("reruns.Mail", barrier=False)


@mail.step
async def apologize(order: Order) -> None:
    raise Rejected("no such mailbox")


@mail.step
async def forget(order: Order) -> None:
    pass


@dataclass
class Operator:
    stub: OperatorServiceStub

    async def rerun(self, saga_id, **fields):
        return await self.stub.RerunSaga(pb.RerunSagaRequest(saga_id=saga_id, reason="it is back", **fields))

    async def refusal(self, saga_id):
        """Return the message with which a rerun and its dry run are refused, and check that neither is recorded."""
        refusal = await refused(self.rerun(saga_id))
        assert refusal.code == grpc.StatusCode.FAILED_PRECONDITION
        assert refusal.reason == "RERUN_REFUSED"
        assert await refused(self.rerun(saga_id, validate_only=True)) == refusal
        assert not await self.entries(saga_id)
        return refusal.message

    async def entries(self, saga_id):
        log = await self.stub.ListAuditEntries(pb.ListAuditEntriesRequest(saga_id=saga_id))
        return [entry for entry in log.audit_entries if entry.verb == "RerunSaga"]


@pytest.fixture
def settings():
    return {}


@pytest.fixture
async def client(request, tmp_path, settings):
    url = f"sqlite:///{tmp_path}/ledger.db"
    if getattr(request, "param", "") == "postgresql":
        url = request.getfixturevalue("postgres_database")
    async with amends.embedded(url, services=[shop, mail], settings=settings) as embedded:
        yield embedded


@pytest.fixture
async def operator(client):
    async with grpc.aio.insecure_channel(client.target) as channel:
        yield Operator(OperatorServiceStub(channel))


def sql(tmp_path, statement):
    with closing(sqlite3.connect(tmp_path / "ledger.db", timeout=30)) as connection, connection:
        return connection.execute(statement).fetchall()


async def outcome(client, saga_id):
    return await client.handle(ORDER, saga_id).wait()


async def until(client, saga_id, condition):
    async with asyncio.timeout(30):
        while not condition(saga := await client.get(saga_id)):
            await pause()
    return saga


@pytest.mark.parametrize("client", ["sqlite", "postgresql"], indirect=True)
async def test_concurrent_requests_start_one_saga_and_leave_the_original_unchanged(client, operator):
    await roll_back(client, "o-1", labels={"shop": "oslo"}, metadata={"x-tenant": "acme"})
    before = await client.get("o-1")
    provider.is_down = False
    responses = await asyncio.gather(*(operator.rerun("o-1", claimed_actor="ada") for _ in range(8)))
    assert {response.rerun_saga_id for response in responses} == {"o-1~re-run"}
    assert sum(response.started for response in responses) == 1
    assert isinstance(await outcome(client, "o-1~re-run"), Committed)
    assert provider.charged == ["o-1~re-run"]

    rerun = await client.get("o-1~re-run")
    assert rerun.input == before.input
    assert rerun.labels == {"shop": "oslo"}
    assert rerun.metadata == {"x-tenant": "acme"}
    assert rerun.original_saga_id == "o-1"
    assert rerun.parent_saga_id == ""
    after = await client.get("o-1")
    assert after.rerun_saga_id == "o-1~re-run"
    after.ClearField("rerun_saga_id")
    assert after == before

    entries = await operator.entries("o-1")
    assert entries[0].claimed_actor == "ada"
    assert entries[0].reason == "it is back"
    details = {"rerun_saga_id": "o-1~re-run", "definition_version": before.definition_version}
    assert [json.loads(entry.details_json) for entry in entries] == [details]
    assert not (await operator.rerun("o-1")).started
    assert await operator.entries("o-1") == entries


async def test_validate_only_writes_nothing(client, operator):
    await roll_back(client, "o-1")
    response = await operator.stub.RerunSaga(pb.RerunSagaRequest(saga_id="o-1", validate_only=True))
    version = (await client.get("o-1")).definition_version
    assert response == pb.RerunSagaResponse(rerun_saga_id="o-1~re-run", started=True, definition_version=version)
    assert not (await client.get("o-1")).rerun_saga_id
    assert not await operator.entries("o-1")


async def test_invalid_requests(operator):
    invalid = await refused(operator.stub.RerunSaga(pb.RerunSagaRequest(saga_id="a b")))
    assert set(invalid.paths) == {"saga_id", "reason"}
    assert (await refused(operator.rerun("missing"))).reason == "SAGA_NOT_FOUND"


async def test_a_rerun_of_a_rerun_with_the_longest_id(client, operator):
    first = "o" * 128
    await roll_back(client, first)
    second = (await operator.rerun(first)).rerun_saga_id
    assert isinstance(await outcome(client, second), Compensated)

    provider.is_down = False
    assert not (await operator.rerun(first)).started

    third = (await operator.rerun(second)).rerun_saga_id
    assert isinstance(await outcome(client, third), Committed)

    middle = await client.get(second)
    assert middle.original_saga_id == first
    assert middle.rerun_saga_id == third
    assert len(second) == len(third) == 128


def lock(saga):
    saga.lock("account", saga.input.account)


def lock_and_wait(saga):
    lock(saga)
    saga.wait_for("go", Go)


async def test_a_rerun_waits_for_the_locks_of_the_default_version(client, operator):
    await roll_back(client, "o-1")
    provider.is_down = False
    holding = order_saga("holding", first=lock_and_wait)
    holder = await client.start(holding, Order("a"), saga_id="holder")
    locking = order_saga(first=lock)
    await client.run(locking, Order("b"), saga_id="other")
    await operator.rerun("o-1")
    waiter = await client.get("o-1~re-run")

    assert waiter.definition_version == (await client.get("other")).definition_version
    assert waiter.locks[0].holder_saga_id == "holder"

    await holder.signal("go", Go())
    assert isinstance(await outcome(client, "o-1~re-run"), Committed)
    assert provider.charged == ["other", "holder", "o-1~re-run"]
    assert (await client.get("o-1~re-run")).original_saga_id == "o-1"


async def test_a_hold_covers_a_rerun(client, operator):
    await roll_back(client, "o-1")
    provider.is_down = False
    hold = {"scope": "SCOPE_DEFINITION", "target": "order", "reason": "test"}
    await operator.stub.PlaceHold(pb.PlaceHoldRequest(**hold))
    await operator.rerun("o-1")
    await until(client, "o-1~re-run", lambda saga: any("on hold" in call.last_error for call in saga.intents))
    await operator.stub.ReleaseHold(pb.ReleaseHoldRequest(**hold))
    assert isinstance(await outcome(client, "o-1~re-run"), Committed)


async def test_a_parent_is_rerun_with_new_children(client, operator):
    parent = Saga("parent", input=Order)
    parent.pivot("rerun", ORDER(parent.input))
    await roll_back(client, "p", saga=parent)
    assert (await operator.refusal("p~rerun")).endswith("; rerun saga p")
    provider.is_down = False
    await operator.rerun("p")
    assert "saga p has already been rerun as p~re-run" in await operator.refusal("p~rerun")
    assert isinstance(await client.handle(parent, "p~re-run").wait(), Committed)
    assert provider.charged == ["p~re-run~rerun"]
    assert not (await client.get("p~re-run~rerun")).original_saga_id


async def test_refuses_sagas_that_did_not_roll_back_from_a_definition(client, operator):
    await client.start(order_saga("waiting", first=lambda saga: saga.wait_for("go", Go)), Order("a"), saga_id="running")
    assert "it is RUNNING, not COMPENSATED" in await operator.refusal("running")
    provider.is_down = False
    await client.run(ORDER, Order("a"), saga_id="committed")
    assert "it is COMMITTED, not COMPENSATED" in await operator.refusal("committed")
    with suppress(ZeroDivisionError):
        async with client.open(saga_id="driven", idle_timeout=timedelta(seconds=60)):
            raise ZeroDivisionError
    assert "client-driven" in await operator.refusal("driven")


async def test_refuses_an_unproven_saga(client, operator, tmp_path):
    await roll_back(client, "o-1")
    await asyncio.to_thread(sql, tmp_path, "UPDATE saga SET unproven = 1, version = version + 1")
    assert "unproven" in await operator.refusal("o-1")
    assert (await operator.rerun("o-1", allow_unproven=True)).started
    (entry,) = await operator.entries("o-1")
    assert json.loads(entry.details_json)["allow_unproven"] is True


@pytest.mark.parametrize("timing", ["aborted before", "aborted meanwhile"])
async def test_the_coordinator_checks_the_abort_as_it_starts_a_rerun(client, operator, monkeypatch, timing):
    """S15: the list that a filter made may be out of date."""
    start = SqlLedger.start

    async def abort_first(ledger, new):
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(client.abort(new.rerun.original_id), loop))
        return await start(ledger, new)

    loop = asyncio.get_running_loop()
    await roll_back(client, "o-1", "o-2")
    if timing == "aborted before":
        await client.abort("o-1")
    else:
        monkeypatch.setattr(SqlLedger, "start", abort_first)
        assert "it has just been aborted" in (await refused(operator.rerun("o-2"))).message

    assert await operator.rerun("o-1", by_filter=True) == pb.RerunSagaResponse(left_out="aborted or terminated sagas")
    assert not await operator.entries("o-1")
    assert (await operator.rerun("o-1")).started


async def test_the_refusal_of_a_child_gives_no_advice_that_is_refused_too(client, operator):
    middle = Saga("middle", input=Order)
    middle.pivot("order", ORDER(middle.input))
    waiting = Saga("waiting", input=Order)
    waiting.pivot("middle", middle(waiting.input))
    waiting.wait_for("go", Go, timeout=timedelta(seconds=1), on_timeout="continue")
    await roll_back(client, "w", saga=waiting)
    message = await operator.refusal("w~middle~order")
    assert "saga w cannot be rerun: step go" in message
    assert "rerun saga" not in message

    late = Saga("late", input=Order)
    late.retriable("order", ORDER(late.input))
    await client.start(late, Order("a"), saga_id="l")
    await until(client, "l", lambda saga: saga.dead_letters)
    assert "retry or resolve the dead letter of saga l" in await operator.refusal("l~order")


async def test_refuses_until_the_on_compensated_steps_are_settled(client, operator):
    saga = order_saga()
    retry = Retry(initial_delay=timedelta(hours=1), maximum_delay=timedelta(hours=1), maximum_refusal_count=2)
    saga.on_compensated("apologize", apologize(saga.input), retry=retry)
    await roll_back(client, "o-1", saga=saga)
    assert "on_compensated steps have not finished" in await operator.refusal("o-1")

    await until(client, "o-1", lambda saga: any("mailbox" in call.last_error for call in saga.intents))
    await operator.stub.RetrySaga(pb.RetrySagaRequest(saga_id="o-1"))
    (letter,) = (await until(client, "o-1", lambda saga: saga.dead_letters)).dead_letters
    assert "open dead letter" in await operator.refusal("o-1")

    finding = {"resolution": "RESOLUTION_HAPPENED", "reason": "by phone"}
    await operator.stub.ResolveDeadLetter(pb.ResolveDeadLetterRequest(dead_letter_id=letter.dead_letter_id, **finding))
    await until(client, "o-1", lambda saga: not saga.HasField("due_time"))
    assert (await operator.rerun("o-1")).started


async def test_refuses_while_a_grandchild_has_on_compensated_steps_left(client, operator):
    grandchild = order_saga()
    retry = Retry(initial_delay=timedelta(hours=1), maximum_delay=timedelta(hours=1))
    grandchild.on_compensated("apologize", apologize(grandchild.input), retry=retry)
    child = Saga("child", input=Order)
    child.pivot("order", grandchild(child.input))
    parent = Saga("parent", input=Order)
    parent.pivot("child", child(parent.input))
    await roll_back(client, "p", saga=parent)
    await until(client, "p~child", lambda saga: not saga.HasField("due_time"))
    assert "its descendant p~child~order has unfinished work" in await operator.refusal("p")


def undo_only(saga):
    saga.undo_only("saved", forget(saga.input))


def wait(saga):
    saga.wait_for("go", Go, timeout=timedelta(milliseconds=1))


def wait_in_a_child(saga):
    child = Saga("approval", input=Order)
    wait(child)
    saga.read_only("approve", child(saga.input))


@pytest.mark.parametrize("version", ["own", "default"])
@pytest.mark.parametrize(
    ("first", "message"),
    [
        (undo_only, "step saved of order .* is undo_only"),
        (wait, "step go of order .* waits for a signal"),
        (wait_in_a_child, "step go of approval .* waits for a signal"),
    ],
)
async def test_refuses_steps_that_need_more_than_the_input(client, operator, first, message, version):
    special = order_saga(first=first)
    own, default = (special, ORDER) if version == "own" else (ORDER, special)
    await roll_back(client, "o-1", saga=own)
    await roll_back(client, "newer", saga=default)
    assert re.search(message, await operator.refusal("o-1"))


@dataclass
class NotedOrder:
    account: str
    amount: int = 1
    note: str = ""


def order_class(*fields):
    return make_dataclass("NewOrder", [("account", str), ("amount", int, 1), *fields], kw_only=True)


@pytest.mark.parametrize(
    ("note", "fields", "problem"),
    [
        ("gift", [("note", str, ""), ("rush", bool, False)], ""),
        ("", [], ""),
        ("gift", [], "it would drop or misread NotedOrder.note"),
        ("gift", [("note", int, 0)], "note"),
        ("gift", [("note", str, ""), ("city", str)], "city is required"),
    ],
)
async def test_the_default_version_must_read_the_whole_input(client, operator, note, fields, problem):
    await roll_back(client, "o-1", saga=order_saga(kind=NotedOrder), order=NotedOrder("a", note=note))
    newer = order_class(*fields)
    required = {name: kind() for name, kind, *default in fields if not default}
    await roll_back(client, "newer", saga=order_saga(kind=newer), order=newer(account="a", **required))
    provider.is_down = False
    if problem:
        assert re.search(f"cannot take its input: .*{problem}", await operator.refusal("o-1"))
    else:
        await operator.rerun("o-1")
        assert isinstance(await outcome(client, "o-1~re-run"), Committed)


async def test_refuses_an_input_without_a_value_for_a_new_lock(client, operator):
    await roll_back(client, "o-1", order=Order(""))
    await roll_back(client, "newer", saga=order_saga(first=lock))
    assert "cannot take its input" in await operator.refusal("o-1")


async def test_refuses_the_id_of_an_unrelated_saga(client, operator):
    await roll_back(client, "o-1", "o-1~re-run")
    assert "an unrelated saga has the id o-1~re-run" in await operator.refusal("o-1")
    assert not (await client.get("o-1")).rerun_saga_id


async def test_an_unreadable_rerun_does_not_hide_its_original(client, operator, tmp_path):
    await roll_back(client, "o-1")
    await operator.rerun("o-1")
    await outcome(client, "o-1~re-run")
    await asyncio.to_thread(sql, tmp_path, "UPDATE saga SET format = 99, version = version + 1 WHERE id <> 'o-1'")
    assert (await client.get("o-1")).saga_id == "o-1"
    assert (await refused(operator.rerun("o-1"))).reason == "SAGA_UNREADABLE"


async def test_an_abort_reaches_a_rerun_whose_intents_are_unreadable(client, operator, tmp_path):
    await roll_back(client, "o-1")
    await operator.rerun("o-1")
    await outcome(client, "o-1~re-run")
    await asyncio.to_thread(sql, tmp_path, "UPDATE intent SET attempts = '[1]' WHERE saga_id <> 'o-1'")

    assert (await client.abort("o-1", "cancelled")).abort_requested


@pytest.mark.parametrize("settings", [{"retention_s": 20, "delete_after_s": 3_600}])
async def test_retention_of_the_original(client, operator, tmp_path, settings):
    async def age(column, saga_ids):
        await asyncio.to_thread(
            sql, tmp_path, f"UPDATE saga SET {column} = '2001' || substr({column}, 5) WHERE id IN {saga_ids}"
        )

    await roll_back(client, "o-1", "o-2")
    await operator.rerun("o-1")
    await age("ended_time", "('o-1', 'o-2')")
    assert (await until(client, "o-1", lambda saga: saga.purged)).rerun_saga_id == "o-1~re-run"
    assert not (await operator.rerun("o-1")).started
    await until(client, "o-2", lambda saga: saga.purged)
    assert "purged" in await operator.refusal("o-2")

    await age("updated_time", "('o-1')")
    await eventually(lambda: not sql(tmp_path, "SELECT 1 FROM saga WHERE id = 'o-1'"), what="the original is deleted")
    assert (await client.get("o-1~re-run")).original_saga_id == "o-1"
    await roll_back(client, "o-1")
    assert "an unrelated saga has the id" in await operator.refusal("o-1")
