"""The ledger in a database that it shares with applications, other roles and other ledgers."""

from contextlib import asynccontextmanager

import psycopg
import pytest
from alembic import command
from sqlalchemy import NullPool, create_engine, inspect
from typer.testing import CliRunner

from amends.cli.app import app
from amends_coordinator.ledger.factory import open_ledger, upgrade
from amends_coordinator.ledger.sql import migrate, urls
from amends_coordinator.ledger.sql.schema import REVISION
from amends_coordinator.ports.ledger import LedgerError, LedgerLockedError, LedgerSchemaError, LedgerUnavailableError
from tests.support.ledger.contents import count_by_state
from tests.support.ledger.sagas import NODE, plan_of
from tests.support.ledger.servers import operator
from tests.support.ledger.storage import assert_round_trip
from tests.support.processes import free_port

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sqlite", "postgresql"])
def url(request, tmp_path):
    """An empty database."""
    is_file = request.param == "sqlite"
    return f"sqlite:///{tmp_path}/ledger.db" if is_file else request.getfixturevalue("postgres_database")


@pytest.fixture
def role_url(postgres_database):
    """The same database as an unprivileged role, `app`, which owns a schema of the same name."""
    execute(postgres_database, "CREATE ROLE app LOGIN", "CREATE SCHEMA AUTHORIZATION app")
    yield postgres_database.replace("postgres@", "app@")
    execute(postgres_database, "DROP OWNED BY app CASCADE", "DROP ROLE app")


def transaction(url):
    return create_engine(urls.parse(url), poolclass=NullPool).begin()


def execute(url, *statements):
    with transaction(url) as connection:
        results = [connection.exec_driver_sql(statement) for statement in statements]
        return results[-1].scalars().all() if results[-1].returns_rows else None


def tables(url, schema=None):
    with transaction(url) as connection:
        return inspect(connection).get_table_names(schema)


def stamp_shared_table(url, revision):
    execute(
        url, "CREATE TABLE alembic_version (version_num text)", f"INSERT INTO alembic_version VALUES ('{revision}')"
    )


def create_legacy_ledger(url, revision, stamp):
    config = migrate.configuration()
    with transaction(url) as config.attributes["connection"]:
        command.upgrade(config, revision)
    execute(
        url,
        "DROP TABLE amends_version",
        "INSERT INTO node (node_id, started_time, fenced, format) VALUES ('old', '2026-01-01 00:00:00', true, 1)",
    )
    stamp_shared_table(url, stamp)


@asynccontextmanager
async def opened(url, schema=""):
    ledger = open_ledger(url, schema=schema)
    await ledger.open(NODE, plans=plan_of)
    try:
        yield ledger
    finally:
        await ledger.close()


@pytest.mark.parametrize("revision", ["0004", "ae1027a6acf"])
async def test_application_version_table_is_ignored(url, revision):
    stamp_shared_table(url, revision)
    with pytest.raises(LedgerSchemaError, match="has no ledger"):
        await open_ledger(url).open(NODE, plans=plan_of)
    upgrade(url)
    async with opened(url) as ledger:
        await assert_round_trip(ledger)
    assert execute(url, "SELECT * FROM alembic_version") == [revision]


@pytest.mark.provokes("shared-ledger-schema")
def test_new_ledger_among_other_tables_is_reported_once(url, caplog):
    execute(url, "CREATE TABLE customer (name text)")

    for _ in range(2):
        assert CliRunner().invoke(app, ["migrate", "--ledger-url", url]).exit_code == 0

    assert caplog.text.count("shares a schema with other tables") == 1
    assert "tables=['customer']" in caplog.text
    assert "saga" in tables(url)


def test_new_ledger_in_a_schema_of_its_own_is_not_reported(postgres_database, caplog):
    execute(postgres_database, "CREATE TABLE customer (name text)")
    environment = {"AMENDS_LEDGER_URL": postgres_database, "AMENDS_LEDGER_SCHEMA": "amends_ledger"}

    assert CliRunner().invoke(app, ["migrate"], env=environment).exit_code == 0

    assert "other tables" not in caplog.text
    assert tables(postgres_database) == ["customer"]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("revision", ["0001", "0002", "0003", "0004"])
def test_legacy_ledger_is_adopted(url, revision):
    create_legacy_ledger(url, revision, revision)
    upgrade(url)
    assert execute(url, "SELECT * FROM amends_version") == [REVISION]
    assert execute(url, "SELECT node_id FROM node") == ["old"]
    assert "alembic_version" not in tables(url)


@pytest.mark.parametrize("stamp", ["0002", "0004"])
def test_adoption_keeps_a_version_table_that_an_application_may_use(url, stamp):
    create_legacy_ledger(url, "0004", stamp)
    execute(url, "CREATE TABLE orders (id integer)")
    upgrade(url)
    assert execute(url, "SELECT * FROM amends_version") == [REVISION]
    assert execute(url, "SELECT * FROM alembic_version") == [stamp]


async def test_only_sqlite_is_upgraded_on_open(url):
    create_legacy_ledger(url, "0004", "0004")
    if url.startswith("postgresql"):
        with pytest.raises(LedgerSchemaError, match=r"has revision 0004.*run `amends migrate`"):
            await open_ledger(url).open(NODE, plans=plan_of)
        upgrade(url)
    async with opened(url) as ledger:
        await assert_round_trip(ledger)


def test_blocked_migration_is_reported_and_changes_nothing(postgres_database):
    create_legacy_ledger(postgres_database, "0004", "0004")
    before = tables(postgres_database)
    with operator(postgres_database, "SELECT * FROM saga"), pytest.raises(LedgerUnavailableError, match="lock timeout"):
        upgrade(postgres_database)
    assert tables(postgres_database) == before


def test_table_name_collision_is_reported(url):
    execute(url, "CREATE TABLE saga (id integer)")
    with pytest.raises(LedgerSchemaError, match=r"already has tables named saga.*AMENDS_LEDGER_SCHEMA"):
        upgrade(url)
    assert tables(url) == ["saga"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("schema", ["amends", 'Team\'s "sagas", 100% \\ :я'])
async def test_schema_setting_isolates_a_ledger(postgres_database, schema):
    upgrade(postgres_database)
    with pytest.raises(LedgerSchemaError, match="has no ledger"):
        await open_ledger(postgres_database, schema=schema).open(NODE, plans=plan_of)
    upgrade(postgres_database, schema=schema)
    async with opened(postgres_database) as public, opened(postgres_database, schema) as ledger:
        await assert_round_trip(ledger)
        assert await count_by_state(public) == {}
    assert "saga" in tables(postgres_database, schema)


async def test_roles_with_different_current_schemas_share_one_lock(postgres_database, role_url):
    """S7: the lock belongs to the schema that holds the tables."""
    upgrade(postgres_database)
    execute(postgres_database, "GRANT ALL ON ALL TABLES IN SCHEMA public TO app")
    async with opened(role_url) as ledger:
        await assert_round_trip(ledger)
    with psycopg.connect(postgres_database) as single_node:
        single_node.execute("SELECT pg_advisory_lock(hashtextextended('amends ledger in public', 0))")
        with pytest.raises(LedgerLockedError, match="Stop that single-node coordinator"):
            upgrade(role_url)


def test_migration_needs_privileges_on_its_schema_only(postgres_database, role_url):
    upgrade(role_url, schema="app")
    assert "saga" in tables(role_url, "app")
    execute(postgres_database, "CREATE SCHEMA private")
    with pytest.raises(LedgerSchemaError, match="grant it USAGE"):
        upgrade(role_url, schema="private")
    with pytest.raises(LedgerError, match="permission denied for database"):
        upgrade(role_url, schema="missing")
    with pytest.raises(LedgerSchemaError, match="no usable schema"):
        upgrade(f"{role_url}?options=-csearch_path%3Dmissing")


async def test_symbolic_link_shares_the_sqlite_lock(tmp_path):
    """S7: two paths to one file are one ledger."""
    upgrade(f"sqlite:///{tmp_path}/real.db")
    (tmp_path / "link.db").symlink_to("real.db")
    async with opened(f"sqlite:///{tmp_path}/real.db"):
        with pytest.raises(LedgerLockedError):
            upgrade(f"sqlite:///{tmp_path}/link.db")


async def test_database_defaults_do_not_affect_the_ledger(postgres_database):
    defaults = (
        "DateStyle = 'SQL, DMY'", "TimeZone = 'Asia/Kathmandu'", "client_encoding = LATIN1", "bytea_output = escape",
        "array_nulls = off", "standard_conforming_strings = off", "default_transaction_read_only = on",
        "default_transaction_isolation = serializable", "default_transaction_deferrable = on", "row_security = off",
        "IntervalStyle = sql_standard", "timezone_abbreviations = 'India'", "extra_float_digits = -15",
        "quote_all_identifiers = on", "transform_null_equals = on", "backslash_quote = off", "exit_on_error = on",
        "session_replication_role = replica", "client_min_messages = debug1", "enable_indexscan = off",
    )  # fmt: skip
    name = postgres_database.rpartition("/")[2]
    execute(postgres_database, *(f"ALTER DATABASE {name} SET {default}" for default in defaults))
    upgrade(postgres_database)
    async with opened(postgres_database) as ledger:
        await assert_round_trip(ledger)


async def test_multi_host_url_skips_a_server_that_is_down(postgres_ledger):
    url = postgres_ledger.replace("://postgres@", f"+asyncpg://postgres:ab@cd@127.0.0.1:{free_port()},")
    async with opened(f"{url}?ssl=disable") as ledger:
        await assert_round_trip(ledger)
