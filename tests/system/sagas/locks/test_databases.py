"""Locks on real ledgers: beside operator commands, in races between nodes, and after a restore (S14)."""

import asyncio
import random
import sqlite3
from collections import Counter
from contextlib import closing, suppress
from datetime import timedelta

import grpc
import psycopg
import pytest

import amends
from amends import Committed, Compensated, Saga, Service
from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.support.waiting import eventually
from tests.system.sagas.locks.desk import SLOW, Go, Job, began, desk, finish, gated, locking, quick, start_holder

pytestmark = pytest.mark.slow

rooms = Service("locks.Rooms", barrier=False)
occupants: dict[str, str] = {}
clashes: list[str] = []


@rooms.step
async def enter(job: Job) -> None:
    clashes.extend(room for room in job.accounts if occupants.setdefault(room, job.name) != job.name)


@rooms.step
async def leave(job: Job) -> None:
    for room in job.accounts:
        if occupants.get(room) == job.name:
            del occupants[room]


@pytest.fixture(autouse=True)
def forget_jobs():
    began.clear()


@pytest.fixture(params=["sqlite", "postgresql"])
async def client(request, tmp_path):
    is_file = request.param == "sqlite"
    url = f"sqlite:///{tmp_path}/ledger.db" if is_file else request.getfixturevalue("postgres_database")
    async with amends.embedded(url, services=[desk]) as embedded:
        yield embedded


@pytest.fixture
async def operator(client):
    async with grpc.aio.insecure_channel(client.target) as channel:
        yield OperatorServiceStub(channel)


async def wait_for_a_pass(client):
    """Return once a pass has looked at the earlier starts and ends. Only a pass starts the second of these sagas."""
    first = await client.start(gated, Job("marker", ["marker"]))
    second = await client.start(quick, Job("marker", ["marker"]))
    await first.signal("go", Go())
    assert isinstance(await second.wait(), Committed)
    began[:] = [name for name in began if name != "marker"]


async def test_one_of_a_burst_runs_and_the_others_are_refused(client):
    saga = locking("single", waits=True, lock_timeout=timedelta(0))
    handles = await asyncio.gather(*(client.start(saga, Job(str(number), ["a"])) for number in range(20)))
    waits = [asyncio.ensure_future(handle.wait()) for handle in handles]
    await eventually(lambda: sum(wait.done() for wait in waits) == 19 and began, what="all but one are refused")
    await handles[int(began[0])].signal("go", Go())
    ends = await asyncio.gather(*waits)
    assert Counter(getattr(end, "reason", "") for end in ends) == {"LOCK_TIMED_OUT": 19, "": 1}
    assert len(began) == 1


async def test_commands_do_not_start_a_waiter(client, operator):
    """An early signal and `RetrySaga` load the waiter, which must go on waiting."""
    holder = await start_holder(client, "a")
    waiter = await client.start(gated, Job("waiter", ["a"]))
    await waiter.signal("go", Go())
    await operator.RetrySaga(pb.RetrySagaRequest(saga_id=waiter.saga_id, reason="test"))
    await wait_for_a_pass(client)
    assert began == ["holder"]
    await holder.signal("go", Go())
    assert isinstance(await waiter.wait(), Committed)


@pytest.mark.parametrize("way", ["abort", "terminate"])
async def test_a_waiter_blocks_its_other_queues_until_it_leaves(client, operator, way):
    await start_holder(client, "a")
    waiter = await client.start(quick, Job("waiter", ["a", "b"]))
    third = await client.start(quick, Job("third", ["b"]))
    await wait_for_a_pass(client)
    assert began == ["holder"]

    if way == "abort":
        await waiter.abort("test")
    else:
        await operator.TerminateSaga(pb.TerminateSagaRequest(saga_id=waiter.saga_id, reason="test"))

    assert isinstance(await waiter.wait(), Compensated)
    assert isinstance(await third.wait(), Committed)
    assert began == ["holder", "third"]


async def test_a_terminated_holder_keeps_its_locks_until_its_dead_letters_are_settled(client, operator):
    await start_holder(client, "a")
    waiter = await client.start(quick, Job("waiter", ["a"]))
    await operator.TerminateSaga(pb.TerminateSagaRequest(saga_id="holder", reason="test"))
    await wait_for_a_pass(client)
    (letter,) = (await operator.ListDeadLetters(pb.ListDeadLettersRequest())).dead_letters
    assert began == ["holder"]
    assert letter.lock_waiter_count == 1
    await operator.RetryDeadLetter(pb.RetryDeadLetterRequest(dead_letter_id=letter.dead_letter_id, reason="test"))
    assert isinstance(await waiter.wait(), Committed)


def visit(name, lock_timeout):
    saga = Saga(name, input=Job, lock_timeout=lock_timeout)
    saga.lock("room", saga.input.accounts)
    saga.step("enter", enter(saga.input), compensation=leave(saga.input), timeout=SLOW, compensation_timeout=SLOW)
    saga.pivot("finish", finish(saga.input), timeout=SLOW)
    saga.retriable("leave", leave(saga.input), timeout=SLOW)
    return saga


def count_lock_rows(url):
    with psycopg.connect(url) as connection:
        query = (
            "SELECT (SELECT count(*) FROM amends_ledger.amends_lock) + count(*) FROM amends_ledger.amends_lock_check"
        )
        return connection.execute(query).fetchone()[0]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("room_count", [60, 8])
async def test_races_between_nodes(postgres_database, room_count):
    """Starts, aborts and timeouts at two nodes never give a lock twice, lose a wake-up or leave a row."""
    sagas = [visit("patient", None), visit("brief", timedelta(seconds=0.5)), visit("refusing", timedelta(0))]
    draw = random.Random(1)
    options = {"services": [desk, rooms], "settings": {"lease_ttl_s": 60}}
    reasons = Counter()

    async def call_repeatedly(caller, nodes):
        for turn in range(15):
            wanted = [str(room) for room in draw.sample(range(room_count), draw.randint(1, 3))]
            job = Job(f"{caller}-{turn}", wanted, fails=draw.random() < 0.2)
            handle = await draw.choice(nodes).start(draw.choice(sagas), job)
            if draw.random() < 0.2:
                with suppress(amends.PastPointOfNoReturnError):
                    await draw.choice(nodes).abort(handle.saga_id, "test")
            reasons[getattr(await handle.wait(), "reason", "COMMITTED")] += 1

    async with (
        amends.embedded(postgres_database, **options) as first,
        amends.embedded(postgres_database, **options) as second,
    ):
        await asyncio.gather(*(call_repeatedly(caller, (first, second)) for caller in range(12)))
        await eventually(lambda: count_lock_rows(postgres_database) == 0, what="the queues are empty")

    assert clashes == []
    assert occupants == {}
    assert reasons.keys() >= {"COMMITTED", "LOCK_TIMED_OUT"}


async def test_a_waiter_whose_row_is_locked_keeps_its_place(postgres_database):
    """It delays no other lock."""
    async with amends.embedded(postgres_database, services=[desk]) as client:
        holder = await start_holder(client, "a")
        handles = [await client.start(quick, Job(name, ["a"]), saga_id=name) for name in ("first", "second")]
        await wait_for_a_pass(client)

        with psycopg.connect(postgres_database) as connection:
            connection.execute("SELECT FROM amends_ledger.saga WHERE id = 'first' FOR UPDATE")
            await holder.signal("go", Go())
            await holder.wait()
            await wait_for_a_pass(client)
            assert began == ["holder"]

        assert isinstance(await handles[1].wait(), Committed)

    assert began == ["holder", "first", "second"]


async def test_a_node_that_freezes_in_a_pass_delays_only_sagas_with_locks(postgres_database):
    """A session that keeps the turn stands for that node. A free lock is not refused meanwhile."""
    plain = Saga("plain", input=Job)
    plain.pivot("finish", finish(plain.input))

    async with amends.embedded(postgres_database, services=[desk]) as client:
        with psycopg.connect(postgres_database) as connection:
            connection.execute("SELECT pg_advisory_xact_lock('amends_ledger.amends_lock'::regclass::oid::int, -1)")
            waiter = await client.start(locking("refusing", lock_timeout=timedelta(0)), Job("waiter", ["a"]))
            for _ in range(5):
                assert isinstance(await client.run(plain, Job("plain", [])), Committed)
            assert (await client.get(waiter.saga_id)).waits_for == "its locks"
            assert began == []

        assert isinstance(await waiter.wait(), Committed)


async def test_a_restored_queue_goes_before_new_sagas(tmp_path):
    async with amends.embedded(f"sqlite:///{tmp_path}/ledger.db", services=[desk]) as client:
        await start_holder(client, "a")
        await client.start(quick, Job("waiter", ["a"]))
        with (
            closing(sqlite3.connect(tmp_path / "ledger.db")) as live,
            closing(sqlite3.connect(tmp_path / "copy.db")) as copy,
        ):
            live.backup(copy)

    restored = amends.embedded(f"sqlite:///{tmp_path}/copy.db", services=[desk], settings={"start_held": True})
    async with restored as client, grpc.aio.insecure_channel(client.target) as channel:
        newer = await client.start(quick, Job("newer", ["a"]))
        await OperatorServiceStub(channel).ReleaseHold(pb.ReleaseHoldRequest(scope="SCOPE_EVERYTHING", reason="test"))
        await client.signal("holder", "go", Go())
        assert isinstance(await newer.wait(), Committed)

    assert began[-2:] == ["waiter", "newer"]
