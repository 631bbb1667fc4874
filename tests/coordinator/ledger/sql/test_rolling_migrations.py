"""Migrations of a PostgreSQL ledger that other processes are using."""

import shutil
import sys

import pytest

from amends_coordinator.ledger.factory import open_ledger, upgrade
from amends_coordinator.ledger.sql import migrate
from amends_coordinator.ledger.sql.schema import REVISION
from amends_coordinator.ports.ledger import LedgerSchemaError
from tests.support.ledger.sagas import plan_of
from tests.support.ledger.servers import ask, open_server
from tests.support.ledger.storage import assert_round_trip
from tests.support.processes import spawn_async


@pytest.fixture
def next_release(tmp_path, postgres_database):
    """Return a function that migrates the ledger as a later release would, with one more statement."""
    upgrade(postgres_database)
    config = migrate.configuration()
    folder = shutil.copytree(config.get_main_option("script_location"), tmp_path / "migrations")
    config.set_main_option("script_location", str(folder))

    def run(statement):
        header = f"from alembic import op\nrevision, down_revision = '9000', {REVISION!r}\n"
        (folder / "versions" / "next.py").write_text(f"{header}def upgrade(): op.execute({statement!r})\n")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(migrate, "configuration", lambda: config)
            patch.setattr(migrate, "REVISION", "9000")
            upgrade(postgres_database)

    return run


@pytest.mark.slow
async def test_old_nodes_run_and_restart_after_an_expansion(postgres_database, next_release):
    running, _ = await open_server(postgres_database)
    await assert_round_trip(running, "before")
    next_release("ALTER TABLE saga ADD COLUMN extra integer NOT NULL DEFAULT 0")
    await assert_round_trip(running, "after")
    await running.close()
    upgrade(postgres_database)
    restarted = open_ledger(postgres_database)
    await restarted.open("node-2", plans=plan_of)
    await assert_round_trip(restarted, owner="node-2")
    await restarted.close()
    assert ask(postgres_database, "SELECT * FROM amends_version") == [("9000",)]


@pytest.mark.slow
async def test_contraction_waits_for_old_nodes_and_then_refuses_them(postgres_database, next_release):
    contract = "UPDATE amends_compatibility SET oldest_revision = '9000'"
    running, _ = await open_server(postgres_database)
    with pytest.raises(LedgerSchemaError, match="upgrade or stop it first"):
        next_release(contract)
    await assert_round_trip(running)
    await running.abandon()
    ask(postgres_database, "UPDATE node SET heartbeat_time = now() - interval '1 minute'")
    next_release(contract)
    assert ask(postgres_database, "SELECT fenced FROM node") == [(True,)]
    with pytest.raises(LedgerSchemaError, match="upgrade amends"):
        await open_server(postgres_database)


@pytest.mark.exhaustive
async def test_simultaneous_migrations_all_succeed(postgres_database):
    script = "import sys; from amends_coordinator.ledger.factory import upgrade; upgrade(sys.argv[1], schema='new')"
    command = (sys.executable, "-c", script, postgres_database)
    async with spawn_async(*command) as first, spawn_async(*command) as second:
        assert await first.wait() == 0
        assert await second.wait() == 0
    assert ask(postgres_database, "SELECT * FROM new.amends_version") == [(REVISION,)]
