"""What a transaction step costs the database, and what saving a statement must not cost its threads."""

import asyncio

import grpc
import pytest
from sqlalchemy import event, text
from sqlalchemy.orm import Session

from amends._steps.limits import watchdog
from tests.support import mysql
from tests.support.barrier.declared_step import declared_step, sell_ticket, sessions_like
from tests.support.barrier.participant import Step
from tests.support.waiting import eventually

pytestmark = pytest.mark.conformance

OK = grpc.StatusCode.OK


@pytest.mark.sqlalchemy
@mysql.not_on_mysql("MySQL needs more statements, for its lock timeouts and a savepoint")
async def test_step_needs_one_session_and_two_statements_besides_its_own(database):
    created = []
    verbs = []

    class CountedSession(Session):
        def __init__(self, **options):
            super().__init__(**options)
            created.append(self)

    sessions = sessions_like(database, CountedSession, bind=database.bound)
    async with declared_step(database, sell_ticket, sessions) as call:
        await call()  # A new connection reads a few settings.
        created.clear()
        event.listen(database.engine, "before_cursor_execute", lambda _c, _d, sql, *_: verbs.append(sql.split()[0]))
        answer = await call(step=Step(saga_id="s-2"))

    assert answer.code is OK
    assert len(created) == 1
    separate_timeout = ["SELECT"] if database.engine.driver == "psycopg2" else []  # It cannot cancel a claim safely.
    assert verbs == [*separate_timeout, "INSERT", "INSERT", "UPDATE"]


@mysql.not_on_mysql("MySQL sets its timeouts before the claim")
@pytest.mark.parametrize("database", ["postgresql-plain"], indirect=True)
async def test_claim_sets_the_lock_timeout_for_the_handlers_statements(database):
    timeouts_ms = []

    def note_timeout(session):
        timeouts_ms.append(session.scalar(text("SELECT setting::int FROM pg_settings WHERE name = 'lock_timeout'")))

    async with declared_step(database, note_timeout) as call:
        await call(timeout_s=60)

    assert 0 < timeouts_ms[0] <= 46_000


@pytest.mark.slow
@pytest.mark.every_driver
@mysql.not_on_mysql("MySQL sets its timeouts before the claim")
async def test_lock_on_the_barriers_table_does_not_keep_a_call_waiting(database, monkeypatch, caplog):
    if not database.on_server:
        pytest.skip("SQLite has no table locks")
    monkeypatch.setattr(watchdog, "CHECK_INTERVAL_S", 0.05)

    async with declared_step(database, sell_ticket) as call:
        with database.outside.begin() as migration:
            migration.execute(text("LOCK TABLE amends_barrier"))
            calling = asyncio.create_task(call(timeout_s=2))
            await eventually(database.has_lock_waiter, what="the claim waits for the table")
            await eventually(lambda: not database.has_lock_waiter(), what="the claim gives up")
            assert (await calling).code is not OK

        assert (await call(attempt=2)).code is OK

    assert database.effects() == ["ticket"]
    assert "QueryCanceled" not in caplog.text
