"""Signals that are sent to a key, with real gRPC, both databases, encryption and two nodes."""

import asyncio
import sqlite3
from contextlib import AsyncExitStack, closing
from datetime import timedelta
from time import time_ns

import pytest
from sqlalchemy import NullPool, create_engine, delete, select, update

from amends import ParticipantServer, RunningSaga, Service, Signal, SyncSagaClient
from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends_coordinator.engine.cluster import retention
from amends_coordinator.ledger.factory import upgrade
from amends_coordinator.ledger.sql import schema
from amends_coordinator.ledger.sql.ledger import SqlLedger
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.invariant("S3")]

BOUND_S = 90
parcels = Service("keys.Parcels", barrier=False)
scan = Signal("scan", str)


@parcels.saga(timeout=timedelta(hours=1), signals=[scan])
async def parcel(saga: RunningSaga, tracking: str) -> list[str]:
    return [(await saga.receive(scan, key=tracking)).value for _ in range(3)]


@parcels.saga(timeout=timedelta(days=90), signals=[scan])
async def freight(saga: RunningSaga, tracking: str) -> str:
    return (await saga.receive(scan, key=tracking)).value


class Site:
    """One node on SQLite, or two on PostgreSQL. The worker and the first sender use different nodes."""

    def __init__(self, nodes, url):
        self.first = nodes[0]
        self.last = nodes[-1]
        self.operator = OperatorServiceStub(self.last.channel)
        self._engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=NullPool)

    def execute(self, statement):
        with self._engine.begin() as connection:
            result = connection.execute(statement)
            return result.all() if result.returns_rows else None

    async def send(self, key, value, node=None):
        return await (node or self.last).client.signal(parcel, scan, value, key=key, event_id=value)

    async def run(self, key):
        return (await asyncio.wait_for(self.first.client.run(parcel(key)), BOUND_S)).output

    async def kept(self):
        return (await self.operator.ListKeptSignals(pb.ListKeptSignalsRequest())).kept_signals


def worker(node):
    server = ParticipantServer("parcels", coordinator=node.address)
    server.add(parcels)
    return server


@pytest.fixture(params=["sqlite", "postgresql"])
async def site(request, tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "LONGEST_INTERVAL_S", 0.2)
    (tmp_path / "keys").write_text(f"k {'A' * 43}=")
    is_shared = request.param == "postgresql"
    url = request.getfixturevalue("postgres_ledger") if is_shared else f"sqlite:///{tmp_path}/ledger.db"
    if not is_shared:
        upgrade(url)

    settings = {"ledger_url": url, "encryption_key_file": str(tmp_path / "keys"), "retention_s": 86_400}
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(in_process_coordinator(tmp_path, **settings)) for _ in range(1 + is_shared)
        ]
        await stack.enter_async_context(worker(nodes[0]))
        yield Site(nodes, url)


async def test_senders_at_every_node_race_the_claim(site):
    async def deliver(key, early_count):
        async with asyncio.TaskGroup() as tasks:
            for number, value in enumerate("abc"):
                if number == early_count:
                    running = tasks.create_task(site.run(key))
                await asyncio.gather(site.send(key, value), site.send(key, value, site.first))
        return running.result()

    outputs = await asyncio.gather(*(deliver(f"TRK-{number}", number % 3) for number in range(6)))

    assert outputs == [["a", "b", "c"]] * 6
    assert not await site.kept()
    assert set(site.execute(select(schema.saga.c.format))) == {(12,)}


async def test_blocking_client_sends_a_signal_that_the_ledger_encrypts(site):
    def send_early():
        with SyncSagaClient(site.last.address) as client:
            return [
                client.signal(parcel, scan, f"canary-{name}", key="canary", event_id=f"canary{name}") for name in "abc"
            ]

    def dump():
        return str([site.execute(select(table)) for table in schema.metadata.sorted_tables])

    assert await asyncio.to_thread(send_early) == [None] * 3
    assert "canary" not in dump()
    assert await site.run("canary") == ["canary-a", "canary-b", "canary-c"]
    assert "canary" not in dump()


async def test_key_is_found_listed_and_audited_although_the_ledger_encrypts_it(site):
    def find():
        with SyncSagaClient(site.last.address) as client:
            return {saga.saga_id: saga.activity for saga in client.list(key="canary")}

    await site.send("canary-typo", "a")
    for saga_id in ("first", "second"):
        async for saga in (await site.first.client.start(parcel("canary"), saga_id=saga_id)).watch():
            if saga.suspended or saga.function_error:
                break

    found = await asyncio.to_thread(find)
    assert list(found) == ["second", "first"]
    assert found["first"] == "waiting for scan (key canary)"
    # A node of 0.13.0 would forget that the second saga needs a check, so it must leave that saga alone.
    assert dict(site.execute(select(schema.saga.c.id, schema.saga.c.format))) == {"first": 12, "second": 13}

    (signal,) = await site.kept()
    redirect = pb.RedirectKeptSignalRequest(kept_signal_id=signal.kept_signal_id, key="canary", reason="typo")
    assert (await site.operator.RedirectKeptSignal(redirect)).saga_id == "first"
    log = (await site.operator.ListAuditEntries(pb.ListAuditEntriesRequest())).audit_entries
    assert any('"from_key": "canary-typo", "to_key": "canary"' in entry.details_json for entry in log)
    assert "canary" not in str([site.execute(select(table)) for table in schema.metadata.sorted_tables])


async def test_signal_outlives_30_days_within_its_timeout_and_while_an_older_saga_runs(site):
    def backdate(table, row_id, days):
        time = time_ns() // 1_000 - days * 86_400_000_000
        site.execute(update(table).filter_by(id=row_id).values(created_time=time))

    async def expire(signal, days):
        backdate(schema.kept_signal, signal.kept_signal_id, days)
        is_kept = select(schema.kept_signal).filter_by(id=signal.kept_signal_id)
        await eventually(lambda: not site.execute(is_kept), what="the signal expires")

    for key in "abc":
        await site.last.client.signal(freight, scan, "depot", key=key, event_id="1")
    await site.send("d", "depot")
    slow, *probes, awaited = await site.kept()
    handle = await site.first.client.start(parcel("other"), saga_id="old")
    backdate(schema.saga, "old", 50)
    backdate(schema.kept_signal, slow.kept_signal_id, 80)
    backdate(schema.kept_signal, awaited.kept_signal_id, 40)

    for probe in probes:  # Retention has looked at the other two in between.
        await expire(probe, 91)
    assert [signal.key for signal in await site.kept()] == ["a", "d"]

    await handle.abort()
    await expire(awaited, 40)
    assert (await site.first.client.run(freight("a"))).output == "depot"


async def test_damaged_signal_blocks_no_claim_and_stays_as_it_is(site):
    await site.send("TRK", "damaged")
    ((content,),) = site.execute(select(schema.kept_signal.c.content))
    site.execute(update(schema.kept_signal).values(content=content + b"!"))
    for value in "abc":
        await site.send("TRK", value)

    assert await site.run("TRK") == ["a", "b", "c"]
    assert [(signal.step, signal.refusal_reason) for signal in await site.kept()] == [("", "INVALID_PAYLOAD")]
    assert site.execute(select(schema.kept_signal.c.content)) == [(content + b"!",)]


async def test_signal_expires_with_an_audit_entry_unless_the_ledger_was_just_restored(site, monkeypatch):
    for key in ("old", "young"):
        await site.send(key, "a")
    old, young = await site.kept()
    hold = {"scope": "EVERYTHING", "target": "", "reason": "", "actor": "", "claimed_actor": "", "created_time": 1}
    site.execute(schema.hold.insert().values(**hold, after_restore=True))
    month_ago = old.create_time.ToMicroseconds() - 31 * 86_400_000_000
    site.execute(update(schema.kept_signal).filter_by(id=old.kept_signal_id).values(created_time=month_ago))

    looks = []
    cutoff = retention.Retention._cutoff
    monkeypatch.setattr(retention.Retention, "_cutoff", lambda *args: looks.append(args[1]) or cutoff(*args))
    await eventually(lambda: looks.count(retention.KEPT_SIGNAL_US) > 4, what="retention has looked at the signal")
    assert len(await site.kept()) == 2
    site.execute(delete(schema.hold))
    await eventually(lambda: len(site.execute(select(schema.kept_signal))) == 1, what="the signal expires")

    assert await site.kept() == [young]
    log = (await site.operator.ListAuditEntries(pb.ListAuditEntriesRequest())).audit_entries
    (entry,) = (entry for entry in log if entry.verb == "ExpireKeptSignal")
    assert old.kept_signal_id in entry.details_json


async def test_backup_from_the_middle_of_a_drain_delivers_each_signal_once(tmp_path, monkeypatch):
    backup = tmp_path / "backup.db"
    replace = SqlLedger.replace_kept_signal

    async def back_up_before_first_deletion(ledger, seen, new):
        if new is None and not backup.exists():  # The signal is in its saga, and is still kept too.
            with closing(sqlite3.connect(tmp_path / "ledger.db")) as source, closing(sqlite3.connect(backup)) as target:
                source.backup(target)
        return await replace(ledger, seen, new)

    monkeypatch.setattr(SqlLedger, "replace_kept_signal", back_up_before_first_deletion)
    async with in_process_coordinator(tmp_path) as node, worker(node):
        for value in "abc":
            await node.client.signal(parcel, scan, value, key="TRK", event_id=value)
        await asyncio.wait_for(node.client.run(parcel("TRK"), saga_id="s"), BOUND_S)

    url = f"sqlite:///{backup}"
    async with in_process_coordinator(tmp_path, ledger_url=url, start_held=True) as node, worker(node):
        site = Site([node], url)
        assert [signal.saga_id for signal in await site.kept()] == ["s", "", ""]
        await site.operator.ReleaseHold(pb.ReleaseHoldRequest(scope="SCOPE_EVERYTHING", reason="restored"))

        end = await asyncio.wait_for(node.client.run(parcel("TRK"), saga_id="s"), BOUND_S)
        assert end.output == ["a", "b", "c"]
        assert not await site.kept()
