"""Release 0.6.0 purged a saga without its status, and a migration erases what it left."""

import json

import pytest
from sqlalchemy import NullPool, create_engine, select, update

from amends_coordinator.ledger.factory import open_ledger, upgrade
from amends_coordinator.ledger.sql import schema, urls
from tests.support.ledger.sagas import NODE, plan_of
from tests.support.ledger.storage import assert_round_trip

pytestmark = pytest.mark.slow

STATUS = 'Sent to "Zoë" \\","status":"x'


def session_with(status):
    return json.dumps({"driver": 2, "function": {"status": status, "outcome_count": 1}}, separators=(",", ":"))


@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
async def test_migration_erases_only_the_status_of_purged_sagas(database, request, tmp_path):
    url = f"sqlite:///{tmp_path}/ledger.db" if database == "sqlite" else request.getfixturevalue("postgres_database")
    rows = {
        "purged": (True, session_with(STATUS)),
        "kept": (False, session_with(STATUS)),
        "declared": (True, None),
        "corrupt": (True, '{"status":"secret",'),
    }
    upgrade(url)
    ledger = open_ledger(url)
    await ledger.open(NODE, plans=plan_of)
    for saga_id in rows:
        await assert_round_trip(ledger, saga_id)
    await ledger.close()

    engine = create_engine(urls.parse(url), poolclass=NullPool)
    saga = schema.saga
    with engine.begin() as connection:
        for saga_id, (purged, session) in rows.items():
            connection.execute(update(saga).where(saga.c.id == saga_id).values(purged=purged, client_session=session))
        connection.exec_driver_sql("CREATE INDEX ix_saga_retention ON saga (ended_time)")
        connection.exec_driver_sql("DROP INDEX ix_saga_purgeable")
        connection.exec_driver_sql("DROP INDEX ix_saga_needs_check")
        connection.exec_driver_sql("ALTER TABLE saga DROP COLUMN signal_lost")
        connection.exec_driver_sql("ALTER TABLE saga DROP COLUMN kept_for_ancestor")
        connection.exec_driver_sql("ALTER TABLE amends_compatibility DROP COLUMN has_named_keys")
        connection.exec_driver_sql("ALTER TABLE amends_compatibility DROP COLUMN deleted_before")
        connection.exec_driver_sql("ALTER TABLE audit_entry DROP COLUMN secret_details")
        connection.exec_driver_sql("ALTER TABLE amends_compatibility DROP COLUMN restored_time")
        connection.exec_driver_sql("ALTER TABLE saga_definition DROP COLUMN registered_time")
        connection.exec_driver_sql("ALTER TABLE saga_definition DROP COLUMN worker_ids")
        connection.exec_driver_sql("ALTER TABLE saga DROP COLUMN repair")
        connection.exec_driver_sql("DROP TABLE amends_schedule")
        connection.exec_driver_sql("DROP TABLE amends_key_contender")
        connection.exec_driver_sql("DROP TABLE amends_signal_key")
        connection.exec_driver_sql("DROP TABLE amends_kept_signal")
        connection.exec_driver_sql("UPDATE amends_version SET version_num = '0025'")

    upgrade(url)

    with engine.begin() as connection:
        sessions = dict(connection.execute(select(saga.c.id, saga.c.client_session)).all())
    assert sessions == {
        "purged": session_with(""),
        "kept": session_with(STATUS),
        "declared": None,
        "corrupt": '{"status":"",',
    }
