"""Fills a ledger with 30 days of sagas in set-based SQL, for `make bench-list` and `make bench-growth`.

The distributions are skewed, and one saga in 1,000 is unfinished. Each row depends only on the saga's number and the
time of the fill.
"""

import time
from collections.abc import AsyncGenerator, Generator, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta
from pathlib import Path

import grpc
from sqlalchemy import Engine, create_engine, text

from amends import Saga
from amends.v1.registry_service_pb2_grpc import RegistryServiceStub
from amends.v1.saga_service_pb2 import RegisterSagaDefinitionRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from amends_coordinator.ledger.factory import upgrade
from amends_coordinator.ledger.sql import schema
from benchmarks.list_queries import BY_NAME, BY_SERVICE
from benchmarks.load import Do, Undo
from benchmarks.measuring import progress
from benchmarks.scratch import scratch
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.scenarios.coordinator import announcement
from tests.support.scenarios.processes import coordinator

DAYS = 30
DAY_US = 86_400_000_000
NAMES = ("order", "payment", "transfer", "legacy", "rare", *(f"small-{number}" for number in range(8)))
"""Definition names. Most sagas are orders; "legacy" ran for one day, 20 days ago; very few are "rare"."""
VERSIONS = 4
TABLES = (schema.saga, schema.saga_label, schema.saga_participant, schema.dead_letter)


class _Sqlite:
    prepare = ("PRAGMA synchronous = OFF", "PRAGMA journal_mode = OFF", "PRAGMA cache_size = -262144")
    finish = "PRAGMA journal_mode = WAL"
    instant = "datetime(({0}) / 1000000, 'unixepoch') || printf('.%06d', ({0}) % 1000000)".format
    hex = "printf('%0{1}x', {0})".format
    blob = "CAST({} AS BLOB)".format
    digest = "lower(hex(randomblob(16)))"


class _Postgresql:
    prepare = ("SET maintenance_work_mem = '256MB'", "SET session_replication_role = replica")  # skips foreign keys
    finish = "VACUUM ANALYZE"  # as autovacuum eventually would
    instant = "to_timestamp(({}) / 1e6)".format
    hex = "lpad(to_hex({0}), {1}, '0')".format
    blob = "convert_to({}, 'UTF8')".format
    digest = "md5(id || n)"


def _seed(sql: type[_Sqlite | _Postgresql], count: int, end_us: int) -> str:
    """Build a temporary table with each saga's traits. `mixed` is a hash of its number `n`."""
    took_us = "CASE WHEN mixed % 100 > 0 THEN 1000000 + mixed % 4000000 ELSE mixed % 259200 * 1000000 END"
    return f"""
    CREATE TEMPORARY TABLE seed AS
    WITH RECURSIVE numbers (n) AS (SELECT CAST(0 AS BIGINT) UNION ALL SELECT n + 1 FROM numbers WHERE n + 1 < {count}),
    hashed AS MATERIALIZED (
        SELECT n, n * 2654435761 % 4294967296 AS mixed, {end_us} - ({count} - n) * {DAYS * DAY_US // count} AS start_us
        FROM numbers),
    timed AS (SELECT *, start_us + {took_us} AS end_us, n > {count * 0.93} AND mixed % 70 = 0 AS active FROM hashed)
    SELECT n, mixed, active, 1 + n * {VERSIONS} / {count} AS nth,
        {sql.hex("start_us / 1000", 12)} || '-7' || {sql.hex("mixed", 8)} || '-' || {sql.hex("n", 8)} AS id,
        {sql.instant("start_us")} AS created,
        {sql.instant(f"CASE WHEN end_us < {end_us} THEN end_us ELSE {end_us} END")} AS updated,
        CASE WHEN active AND mixed / 70 % 20 < 12 THEN 'RUNNING'
             WHEN active AND mixed / 70 % 20 < 17 THEN 'COMPENSATING'
             WHEN active THEN 'COMPENSATION_FAILED'
             WHEN mixed % 13 = 0 THEN 'COMPENSATED' ELSE 'COMMITTED' END AS state,
        (active AND (mixed / 70 % 20 >= 17 OR mixed % 6 = 0)) OR mixed % 20000 = 7 AS attention,
        CASE WHEN n % 20000 = 17 THEN 'rare'
             WHEN ({count} - n) * {DAYS} / {count} = 20 AND mixed % 5 = 0 THEN 'legacy'
             WHEN mixed / 7 % 100 < 45 THEN 'order'
             WHEN mixed / 7 % 100 < 70 THEN 'payment'
             WHEN mixed / 7 % 100 < 80 THEN 'transfer' ELSE 'small-' || (mixed / 7 % 100 % 8) END AS name
    FROM timed"""


def _insert(table: str, source: str, **values: object) -> str:
    return f"INSERT INTO {table} ({', '.join(values)}) SELECT {', '.join(map(str, values.values()))} FROM {source}"


def _statements(sql: type[_Sqlite | _Postgresql], count: int, *, intents: bool) -> Iterator[str]:
    end_us = time.time_ns() // 1_000
    never = sql.instant(end_us + 3_650 * DAY_US)  # so that no coordinator resumes the unfinished sagas
    if_failed = "CASE WHEN state LIKE 'COMPENSAT%' THEN {} ELSE '' END".format
    # A tenth of the rollbacks are given up. A twentieth have NOT_FOUND, for which a list must read the failed action.
    cause = "CASE WHEN mixed / 13 % 20 < 2 THEN '{}' WHEN mixed / 13 % 20 = 2 THEN '{}' ELSE '{}' END".format
    yield _seed(sql, count, end_us)
    yield """CREATE TEMPORARY TABLE versions AS
        SELECT name, version, row_number() OVER (PARTITION BY name ORDER BY created_time) AS nth FROM saga_definition"""
    yield _insert(
        "saga", "seed LEFT JOIN versions USING (name, nth)", id="id", definition_name="name",
        definition_version="version", state="state", version=5, written_by="'fill'",
        due_time=f"CASE WHEN active THEN {never} END", point_of_no_return_passed=False, abort_requested=False,
        unproven="mixed % 2500 = 11", attention_required="attention",
        compensations_owed="CASE WHEN active AND state <> 'RUNNING' THEN 1 ELSE 0 END",
        input=sql.blob("'\x12\x1f' || id"),
        failure_step="CASE WHEN state LIKE 'COMPENSAT%' AND mixed / 13 % 20 > 1 THEN 'step1' END",
        failure_reason=if_failed(cause("TIMED_OUT", "NO_USER", "NO_CARD")),
        failure_code=if_failed(cause("", "NOT_FOUND", "FAILED_PRECONDITION")), failure_message="''",
        failure_time="CASE WHEN state LIKE 'COMPENSAT%' THEN created END",
        created_time="created", updated_time="updated", progress_time="updated",
        ended_time="CASE WHEN NOT active THEN updated END", deadline_time=never, traceparent="''", tracestate="''",
        start_token="id", input_hash=sql.blob("id"), input_hash_recipe="'sha256-v1'", format=1,
    )  # fmt: skip
    yield _insert(
        "saga_label",
        "seed CROSS JOIN (VALUES ('campaign'), ('env'), ('order'), ('tenant')) AS label "
        "WHERE column1 <> 'campaign' OR mixed % 25000 = 3",
        saga_id="id", key="column1", created_time="created",
        value="CASE column1 WHEN 'env' THEN 'production' WHEN 'order' THEN 'o-' || n "
        "WHEN 'tenant' THEN 't' || (mixed % 200) ELSE 'spring' END",
    )  # fmt: skip
    yield _insert(
        "saga_participant", "seed WHERE name = 'transfer'", saga_id="id", created_time="created",
        participant="CASE mixed % 2 WHEN 0 THEN 'bank-a' ELSE 'bank-b' END",
    )  # fmt: skip
    yield _insert(
        "dead_letter", "seed WHERE attention", id="id || '/-/-/1'", saga_id="id", position=0, reason="'TIMED_OUT'",
        last_error="''", opened_time="updated",
    )  # fmt: skip
    if intents:
        yield _insert(
            "intent", "seed CROSS JOIN (VALUES (0), (1), (2)) AS step", saga_id="id", step="'step' || column1",
            direction="'ACTION'", position="column1", method="'scenario.v1.StepService/Do'", state="'SUCCEEDED'",
            attempt=1, attempts="'[]'", attempts_left_out="'{}'", unsettled=False, refusals=0, spent_us=0, unsent_us=0,
            request=sql.blob("''"), response=sql.blob("''"), last_error="''", last_code="'OK'", created_time="created",
            updated_time="updated",
        )  # fmt: skip


@contextmanager
def engine_of(url: str) -> Generator[Engine]:
    """Yield an autocommit engine for a ledger URL."""
    engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"), isolation_level="AUTOCOMMIT")
    try:
        yield engine
    finally:
        engine.dispose()


def fill(url: str, count: int, *, intents: bool = False) -> None:
    """Fill a ledger that holds only definitions. Indexes are built after the load."""
    sql, began_s = _Postgresql if url.startswith("postgresql") else _Sqlite, time.monotonic()
    indexes = [index for table in TABLES for index in table.indexes]
    with engine_of(url) as engine, engine.connect() as connection:
        for index in indexes:
            index.drop(connection)
        for statement in (*sql.prepare, *_statements(sql, count, intents=intents)):
            connection.execute(text(statement)).close()
        for index in indexes:
            index.create(connection)
        connection.execute(text(sql.finish)).close()
    progress(f"filled {count:,} sagas in {time.monotonic() - began_s:.1f} s")


def fill_keys(url: str, per_saga: int) -> None:
    """Give each saga of a ledger random keys of signals."""
    sql = _Postgresql if url.startswith("postgresql") else _Sqlite
    with engine_of(url) as engine, engine.connect() as connection:
        connection.exec_driver_sql(f"""
            INSERT INTO amends_signal_key (digest, saga_id)
            WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {per_saga})
            SELECT {sql.digest}, id FROM saga CROSS JOIN numbers ORDER BY 1""")
        if sql is _Postgresql:
            connection.exec_driver_sql("VACUUM ANALYZE amends_signal_key")


def _definition(name: str, version: int) -> Saga[ScenarioInput, None]:
    """Build one version of a definition. Only orders and payments name their participant."""
    saga = Saga(name, input=ScenarioInput, timeout=timedelta(minutes=5 + version))
    participant = BY_NAME if name in ("order", "payment") else ""
    for number in range(3):
        step = saga.step(f"step{number}", Do(name=name, amount=saga.input.amount), participant=participant)
        step.compensated_by(Undo(effect_id=step.response.effect_id, name=name))
    return saga


@asynccontextmanager
async def served(url: str) -> AsyncGenerator[str]:
    """Run a coordinator that purges nothing, and yield its address."""
    settings = {"AMENDS_LOG_LEVEL": "warning", "AMENDS_SWEEP_INTERVAL_S": "1", "AMENDS_RETENTION_S": "0"}
    process = coordinator(scratch(), forked=False, AMENDS_LEDGER_URL=url, **settings)
    await process.start()
    try:
        yield process.address
    finally:
        await process.stop()


async def create_ledger(url: str, count: int, *, intents: bool = False) -> None:
    """Create a ledger with its definitions, a participant that is never called, and `count` sagas."""
    upgrade(url)
    async with served(url) as address, grpc.aio.insecure_channel(address) as channel:
        for version in range(VERSIONS):
            for name in NAMES:
                request = RegisterSagaDefinitionRequest(definition=_definition(name, version).definition())
                await SagaServiceStub(channel).RegisterSagaDefinition(request)
        await RegistryServiceStub(channel).RegisterParticipant(announcement(BY_SERVICE, address))
    fill(url, count, intents=intents)


async def cached_sqlite(count: int) -> Path:
    """Return a SQLite ledger with `count` sagas. It is kept between runs."""
    file = scratch() / f"ledger-{count}.sqlite3"
    if not file.exists():
        unfinished = file.with_suffix(".unfinished")
        unfinished.unlink(missing_ok=True)
        await create_ledger(f"sqlite:///{unfinished}", count, intents=True)
        unfinished.rename(file)
    upgrade(f"sqlite:///{file}")  # the file may have an older schema
    return file
