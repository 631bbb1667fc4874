"""PostgreSQL failures: lost commits, conflicts, rejected data and outages."""

import asyncio
import sys
from collections.abc import Callable
from typing import cast

import psycopg
import pytest
from msgspec.structs import replace
from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from amends_coordinator.core.model.ids import NodeId, SagaId, StepName
from amends_coordinator.core.model.saga import Failure, IndexedIntents, Saga
from amends_coordinator.ledger.sql.ledger import SqlLedger
from amends_coordinator.ledger.sql.postgresql import dialect as postgresql
from amends_coordinator.ledger.sql.postgresql import multi_row
from amends_coordinator.ledger.sql.postgresql.multi_row import Values
from amends_coordinator.ports.ledger import (
    AuditEntry,
    LedgerUnavailableError,
    Started,
    SupersededError,
    Write,
    WriteRefusedError,
)
from tests.support.ledger.contents import count_by_state
from tests.support.ledger.sagas import advanced, after, full, new, plan_of, saga, stored, write
from tests.support.ledger.servers import SHORT_LEASE_S, FaultyDialect, ask, lose_response, open_server, times
from tests.support.postgres import PostgresServer
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def end_session(connection: Connection) -> None:
    process_id = connection.exec_driver_sql("SELECT pg_backend_pid()").scalar_one()
    url = connection.engine.url.set(drivername="postgresql").render_as_string(hide_password=False)
    ask(url, "SELECT pg_terminate_backend(%s, 5000)", process_id)


def fail_silently(connection: Connection) -> None:
    """Abort the transaction without letting the writer see the error."""
    with pytest.raises(DBAPIError):
        connection.exec_driver_sql("SELECT 1/0")


def raising(sqlstate: str) -> Callable[[Connection], None]:

    def fail(connection: Connection) -> None:
        connection.exec_driver_sql(f"DO $$ BEGIN RAISE EXCEPTION 'planted' USING ERRCODE = '{sqlstate}'; END $$")

    return fail


async def started(ledger: SqlLedger, count: int) -> list[Saga]:
    values = [saga(f"order-{number}") for number in range(count)]
    results = await asyncio.gather(*(ledger.start(new(value)) for value in values))
    assert results == [Started(started=True, stored=stored(value, 1)) for value in values]
    return values


@pytest.mark.timeline
@pytest.mark.parametrize("hook", [lose_response, end_session])
async def test_lost_commit_response(postgres_ledger: str, hook: Callable[[Connection], None]) -> None:
    """Decisions and starts are resent on a new connection and applied exactly once."""
    ledger, dialect = await open_server(postgres_ledger)
    dialect.committed = times(1, hook) if hook is lose_response else None
    dialect.committing = times(1, hook) if hook is end_session else None
    values = await started(ledger, 10)
    dialect.committed = times(2, hook) if hook is lose_response else None
    dialect.committing = times(2, hook) if hook is end_session else None

    changed = [advanced(value, "authorize", time=after(1)) for value in values]
    assert await asyncio.gather(*(ledger.append(write(value, 1)) for value in changed)) == [2] * 10
    assert [await ledger.load(value.id) for value in changed] == [stored(value, 2) for value in changed]
    assert ledger.statistics.sent_again == 3
    await ledger.close()


@pytest.mark.timeline
async def test_lost_commit_response_then_operator_write(postgres_ledger: str) -> None:
    """The stored decision is still recognised."""
    ledger, dialect = await open_server(postgres_ledger)
    (value,) = await started(ledger, 1)
    changed = advanced(value, "authorize", time=after(1))

    def interfere(connection: Connection) -> None:
        ask(postgres_ledger, "UPDATE saga SET version = version + 1, abort_requested = true")
        lose_response(connection)

    dialect.committed = times(1, interfere)
    assert await ledger.append(write(changed, 1)) == 2
    assert await ledger.load(value.id) == stored(replace(changed, abort_requested=True), 3)
    with pytest.raises(SupersededError):
        await ledger.append(write(advanced(changed, "ship", time=after(2)), 2))
    await ledger.close()


@pytest.mark.timeline
async def test_lost_commit_response_then_abort(postgres_ledger: str) -> None:
    """S10: the resend is recognised, and the next decision is superseded."""
    ledger, dialect = await open_server(postgres_ledger, retry_timeout_s=0.3)
    (value,) = await started(ledger, 1)
    changed = advanced(value, "authorize", time=after(1))
    decision = write(changed, 1)
    dialect.committed = lose_response

    with pytest.raises(LedgerUnavailableError):
        await ledger.append(decision)

    dialect.committed = None
    failure = Failure(step=None, reason="ABORTED", status_code="", message="a person asked", time=after(2))
    audit = AuditEntry(
        id="audit-1", saga_id=value.id, dead_letter_id=None, verb="AbortSaga", actor="ada", claimed_actor="",
        reason="", details="{}", created_time=after(2),
    )  # fmt: skip

    answer = await ledger.request_abort(value.id, failure=failure, audit=audit)

    assert answer is not None
    assert answer.accepted
    assert await ledger.append(decision) == 2

    with pytest.raises(SupersededError) as superseded:
        await ledger.append(write(advanced(changed, "ship", time=after(3)), 2))
    assert superseded.value.current.version == 3
    assert superseded.value.current.saga.abort_requested
    await ledger.close()


async def test_commit_that_rolls_back_is_retried(postgres_ledger: str) -> None:
    """S11: the writer checks the command tag of COMMIT."""
    ledger, dialect = await open_server(postgres_ledger)
    dialect.committing = times(1, fail_silently)
    (value,) = await started(ledger, 1)
    assert ledger.statistics.sent_again == 1
    assert ask(postgres_ledger, "SELECT id, version FROM saga") == [(value.id, 1)]
    await ledger.close()


@pytest.mark.parametrize("sqlstate", ["40001", "40P01"])
async def test_conflicts_are_retried_without_backoff(postgres_ledger: str, sqlstate: str) -> None:
    ledger, dialect = await open_server(postgres_ledger, retry_timeout_s=0.2)
    dialect.begun = times(2, raising(sqlstate))
    await started(ledger, 3)
    assert ledger.statistics.sent_again == 0
    dialect.begun = raising(sqlstate)
    with pytest.raises(LedgerUnavailableError, match=sqlstate):
        await ledger.append(write(advanced(saga("order-0"), "authorize", time=after(1)), 1))
    dialect.begun = None
    await ledger.close()


async def test_invalid_data_fails_only_its_decision(postgres_ledger: str) -> None:
    """L2: no value is truncated, and no error quotes stored data."""
    ledger, _ = await open_server(postgres_ledger)
    values = await started(ledger, 64)
    decisions = [write(advanced(value, "authorize", time=after(1)), 1) for value in values]
    first = decisions[0].intents[0]
    bad = {
        10: (replace(first, spent_us=2**80),),  # more than the column holds (22003)
        20: (replace(decisions[20].saga.intents[1], method="m" * 300),),  # longer than the column (22001)
        30: (replace(first, step=cast("StepName", None)),),  # no key (23502)
        40: (decisions[40].saga.intents[0],) * 2,  # one row twice in one statement (21000)
        50: (replace(first, attempt=2**40),),  # more than another column holds
    }
    for number, intents in bad.items():
        changed = replace(decisions[number].saga, intents=IndexedIntents.of(intents[:1]))
        decisions[number] = Write(saga=changed, seen_version=1, intents=intents)
    results = await asyncio.gather(*(ledger.append(decision) for decision in decisions), return_exceptions=True)

    refused = {number: result for number, result in enumerate(results) if result != 2}
    assert set(refused) == set(bad)
    for number, error in refused.items():
        assert isinstance(error, WriteRefusedError)
        assert f"order-{number}" in str(error)
        assert "SQLSTATE" in str(error)
        assert "request" not in str(error)
        assert await ledger.load(SagaId(f"order-{number}")) == stored(values[number], 1)
    await ledger.close()


async def test_separate_statements_store_every_column(postgres_ledger, monkeypatch):
    """Only decisions that the batch statement leaves out take this path, so few other tests write through it."""
    monkeypatch.setattr(postgresql, "batch_statement", lambda *_: None)
    monkeypatch.setattr(multi_row, "MAX_ROWS", 2)

    ledger, _ = await open_server(postgres_ledger)
    values = await started(ledger, 5)

    changed = [full(value.id) for value in values[:3]] + [advanced(each, "ship", time=after(1)) for each in values[3:]]
    writes = [
        Write(saga=each, seen_version=1, intents=each.intents, dead_letters=each.dead_letters) for each in changed
    ]
    assert await asyncio.gather(*map(ledger.append, writes)) == [2] * 5

    unchangeable = {"labels": {}, "traceparent": "", "tracestate": "", "baggage": ""}
    assert [await ledger.load(each.id) for each in changed] == [
        stored(replace(each, **unchangeable), 2) for each in changed
    ]

    await ledger.start(new(full("full")))
    assert await ledger.load("full") == stored(full("full"), 1)
    with pytest.raises(WriteRefusedError, match="22001"):
        await ledger.append(write(replace(changed[0], failure=replace(changed[0].failure, step="s" * 65)), 2))
    await ledger.close()


@pytest.mark.timeline
async def test_nul_in_a_payload_and_in_text(postgres_ledger: str) -> None:
    """Bytes are stored unchanged, text is cleaned, and other sagas are unaffected."""
    ledger, _ = await open_server(postgres_ledger)
    values = await started(ledger, 64)
    decisions = [write(advanced(value, "authorize", time=after(1)), 1) for value in values]
    odd = replace(decisions[5].intents[0], response=b"\0\xff\0", last_error="a\0b\ud800c", last_code="\0")
    decisions[5] = write(replace(decisions[5].saga, intents=IndexedIntents.of([odd, decisions[5].intents[1]])), 1)
    assert await asyncio.gather(*(ledger.append(decision) for decision in decisions)) == [2] * 64
    found = await ledger.load(SagaId("order-5"))
    assert found is not None
    assert found.saga.intents[0] == replace(odd, last_error="a\ufffdb\ufffdc", last_code="\ufffd")
    await ledger.close()


async def test_server_outage(postgres: PostgresServer, postgres_ledger: str) -> None:
    """L1, S11: calls fail in bounded time, and the next node finds every acknowledged write."""
    ledger, _ = await open_server(postgres_ledger, retry_timeout_s=0.3)
    (value,) = await started(ledger, 1)
    postgres.kill()

    try:
        with pytest.raises(LedgerUnavailableError):
            await ledger.append(write(advanced(value, "authorize", time=after(1)), 1))
        with pytest.raises(LedgerUnavailableError):
            await ledger.load(value.id)
    finally:
        postgres.start()

    await ledger.abandon()
    again = SqlLedger(FaultyDialect(postgres_ledger, lease_s=SHORT_LEASE_S))
    await again.open(NodeId("node-2"), plans=plan_of)
    found = await again.load(value.id)

    assert found == stored(value, 1)
    await again.close()


async def test_reads_reconnect(postgres_ledger: str) -> None:
    """L2: a query is retried if its connection died while idle."""
    ledger, _ = await open_server(postgres_ledger)
    (value,) = await started(ledger, 1)
    assert await asyncio.gather(*(ledger.load(value.id) for _ in range(10))) == [stored(value, 1)] * 10

    ended = ask(
        postgres_ledger,
        "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = current_database() "
        "AND query = 'ROLLBACK'",
    )

    assert (True,) in ended, "readers end what they asked in a transaction that is rolled back"
    assert await asyncio.gather(*(ledger.load(value.id) for _ in range(10))) == [stored(value, 1)] * 10
    await ledger.close()


async def test_a_frozen_transaction_is_ended_by_the_server(postgres_ledger: str) -> None:
    """S7, L1: a frozen node holds its row locks for less than a lease."""
    dialect = FaultyDialect(postgres_ledger, lease_s=3)
    engine = dialect.writer_engine()
    connection = engine.connect()
    dialect.begin_write(connection)
    connection.exec_driver_sql("LOCK TABLE node IN ACCESS EXCLUSIVE MODE")

    def is_free() -> bool:
        try:
            ask(postgres_ledger, "SET lock_timeout = 20; SELECT count(*) FROM node")
        except psycopg.errors.LockNotAvailable:
            return False
        return True

    assert not is_free()
    await eventually(is_free, what="the server ends the transaction that idles", bound_s=5)
    with pytest.raises(DBAPIError):
        connection.exec_driver_sql("SELECT 1")
    connection.close()
    engine.dispose()


def test_transaction_settings(postgres_ledger: str) -> None:
    """S7: lock waits and idle transactions end within half a lease, and statements within one."""
    dialect = FaultyDialect(postgres_ledger, lease_s=4)
    engine = dialect.writer_engine()

    with engine.connect() as connection:
        dialect.begin_write(connection)
        found = {
            name: connection.exec_driver_sql(f"SHOW {name}").scalar_one()
            for name in (
                "lock_timeout", "statement_timeout", "idle_in_transaction_session_timeout", "tcp_keepalives_idle",
                "tcp_user_timeout", "synchronous_commit", "TimeZone", "client_encoding",
            )
        }  # fmt: skip

    engine.dispose()
    assert found == {
        "lock_timeout": "1s",
        "statement_timeout": "4s",
        "idle_in_transaction_session_timeout": "2s",
        "tcp_keepalives_idle": "1",
        "tcp_user_timeout": "4000",
        "synchronous_commit": "on",
        "TimeZone": "UTC",
        "client_encoding": "UTF8",
    }


def test_synchronous_commit_is_enforced(postgres_ledger: str) -> None:
    """S11: a commit waits for the disks of the primary and of its standby, and a stricter value is kept."""
    for value, expected in (("off", "on"), ("local", "on"), ("remote_write", "on"), ("remote_apply", "remote_apply")):
        url = f"{postgres_ledger}?options=-csynchronous_commit%3D{value}"
        dialect = FaultyDialect(url)
        engine = dialect.writer_engine()
        with engine.connect() as connection:
            dialect.begin_write(connection)
            assert connection.exec_driver_sql("SHOW synchronous_commit").scalar_one() == expected
        engine.dispose()


@pytest.mark.skipif(sys.platform != "linux", reason="stops processes that Linux lists")
async def test_unresponsive_server(postgres: PostgresServer, postgres_ledger: str) -> None:
    """S11, L2: reads, writes and close fail in bounded time."""
    ledger, _ = await open_server(postgres_ledger, retry_timeout_s=0.3, lease_s=SHORT_LEASE_S)
    (value,) = await started(ledger, 1)
    decision = write(advanced(value, "authorize", time=after(1)), 1)

    with postgres.frozen():
        async with asyncio.timeout(20):
            results = await asyncio.gather(
                ledger.append(decision), ledger.load(value.id), count_by_state(ledger), return_exceptions=True
            )

            assert [type(result) for result in results] == [LedgerUnavailableError] * 3
            with pytest.raises(LedgerUnavailableError):
                await ledger.close()

    again = SqlLedger(FaultyDialect(postgres_ledger, lease_s=SHORT_LEASE_S))
    await again.open(NodeId("node-2"), plans=plan_of)
    assert await again.load(value.id) is not None
    await again.close()


@pytest.mark.parametrize("default", ["client_min_messages%3Derror", "synchronous_commit%3Dlocal"])
async def test_cancelled_wait_for_the_standby_is_not_acknowledged(postgres_ledger, default):
    """S11: PostgreSQL reports such a commit as successful, although a failover would lose it."""
    ledger, _ = await open_server(f"{postgres_ledger}?options=-c{default}", retry_timeout_s=60)

    def waiting():
        return set(ask(postgres_ledger, "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"))

    try:
        ask(postgres_ledger, "ALTER SYSTEM SET synchronous_standby_names = 'absent'")
        ask(postgres_ledger, "SELECT pg_reload_conf()")

        for number in range(1_000):  # The setting takes a moment to apply.
            starting = asyncio.create_task(ledger.start(new(saga(f"s-{number}"))))
            await eventually(lambda task=starting: task.done() or waiting(), what="the start commits or waits")
            if first := waiting():
                break

        ask(postgres_ledger, "SELECT pg_cancel_backend(%s)", *min(first))
        await eventually(lambda: starting.done() or waiting() - first, what="the start is resent")
        assert not starting.done()
    finally:
        ask(postgres_ledger, "ALTER SYSTEM RESET synchronous_standby_names")
        ask(postgres_ledger, "SELECT pg_reload_conf()")
        await ledger.close()

    assert (await starting).started


async def test_duplicate_start_loses_although_the_server_counts_skipped_rows(postgres_ledger, monkeypatch):
    """S9: Citus counts the rows that ON CONFLICT DO NOTHING skipped."""
    run = Values.run
    monkeypatch.setattr(Values, "run", lambda self, connection, rows: max(run(self, connection, rows), len(rows)))
    ledger, _ = await open_server(postgres_ledger)
    (first,) = await started(ledger, 1)
    other = replace(first, input=b"other")
    assert await ledger.start(new(other, request="request-2")) == Started(started=False, stored=stored(first, 1))
    await ledger.close()
