"""The barrier on a PostgreSQL with non-default settings, and behind PgBouncer."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import grpc
import psycopg
import pytest
from sqlalchemy.schema import CreateSchema

from tests.support.barrier.stage import Held, Step, make_tables, rig_at, staged
from tests.support.pgbouncer import pgbouncer
from tests.support.waiting import eventually

pytestmark = [pytest.mark.infrastructure, pytest.mark.conformance]

OK, ABORTED = grpc.StatusCode.OK, grpc.StatusCode.ABORTED
STEP = Step(saga_id="s-1")
BOTH_KINDS = pytest.mark.parametrize("sync", [False, True], ids=["async", "sync"])


async def check_every_statement(rig):
    old, kept = (Step(saga_id=f"s-{age}", step_time=datetime.now(UTC) - timedelta(minutes=age)) for age in (130, 110))
    async with staged(rig) as stage:
        assert (await stage.do(old)).code is OK
        assert await rig.purge(older_than=timedelta(hours=2)) == 1
        assert "too old to know" in (await stage.do(old)).text
        (effect_id,) = {(await call(kept)).effect_id for call in [stage.do, stage.find] * 4}
        assert (await stage.undo(kept)).code is OK
    assert rig.effects() == ["s-130", "s-110", f"undone {effect_id}"]


@BOTH_KINDS
async def test_output_formats_and_time_zone(empty_postgres, sync):
    """S2: psycopg cannot parse a timestamptz in this DateStyle."""
    options = "-c DateStyle=SQL,DMY -c TimeZone=Asia/Kathmandu -c IntervalStyle=sql_standard -c bytea_output=escape"
    async with rig_at(empty_postgres, plain=sync, connect_args={"options": options}) as rig:
        await check_every_statement(rig)


@BOTH_KINDS
async def test_transaction_pooling_leaves_no_session_state(postgres, empty_postgres, sync):
    """S2."""
    with pgbouncer(postgres, empty_postgres.replace("+psycopg", ""), pool_size=1) as pooled:
        url = pooled.replace("postgresql:", "postgresql+psycopg:")
        async with rig_at(url, plain=sync, connect_args={"prepare_threshold": None}) as rig:
            await check_every_statement(rig)
        with psycopg.connect(pooled) as other:
            assert other.execute("SHOW lock_timeout").fetchone() == ("0",)


async def test_prepared_statement_clash_names_the_fix(empty_postgres, caplog):
    """Through a pooler, a later transaction can get a server connection without the driver's prepared statements."""
    async with rig_at(empty_postgres, plain=True, connect_args={"prepare_threshold": 0}) as rig, staged(rig) as stage:
        assert (await stage.do(STEP)).code is OK
        with rig.engine.begin() as connection:
            connection.exec_driver_sql("DO $$ BEGIN EXECUTE 'DEALLOCATE ALL'; END $$")
        assert (await stage.do(STEP)).code is grpc.StatusCode.UNKNOWN
    assert "prepare_threshold" in caplog.text


async def test_read_only_database_is_not_executed(empty_postgres):
    """L1: a failover must not spend the step's retry budget."""
    options = {"options": "-c default_transaction_read_only=on"}
    async with rig_at(empty_postgres, plain=False, connect_args=options) as rig, staged(rig) as stage:
        assert (await stage.do(STEP)).trailers["amends-executed"] == "no"


async def test_duplicate_under_serializable_isolation_runs_once(empty_postgres):
    """S2."""
    async with (
        rig_at(empty_postgres, plain=False, isolation_level="SERIALIZABLE") as rig,
        staged(rig) as stage,
        staged(rig) as other,
    ):
        stage.handlers.pause = held = Held()
        first = asyncio.create_task(stage.do(STEP))
        await held.reached.wait()
        duplicate = asyncio.create_task(other.do(STEP))
        await eventually(rig.has_lock_waiter, what="the duplicate waits for the row")
        held.go_on.set()
        assert (await duplicate).code is ABORTED
        assert (await other.do(STEP)).effect_id == (await first).effect_id


@BOTH_KINDS
async def test_schema_translate_map_moves_every_statement(postgres, sync):
    url = postgres.url(postgres.create_database()).replace("postgresql:", "postgresql+psycopg:")
    moved = {"schema_translate_map": {None: "tenant"}}
    async with rig_at(url, plain=sync, execution_options=moved) as rig:
        with rig.outside.begin() as connection:
            connection.execute(CreateSchema("tenant"))
        rig.outside.update_execution_options(**moved)
        make_tables(rig.outside)
        await check_every_statement(rig)
