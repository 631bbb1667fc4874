"""The conditions under which PostgreSQL commits a batch as one statement."""

import asyncio

import pytest

from amends_coordinator.ledger.factory import upgrade
from amends_coordinator.ledger.sql.postgresql import dialect as postgresql
from amends_coordinator.ports.ledger import LedgerUnavailableError
from tests.support.ledger.proxy import PostgresProxy
from tests.support.ledger.sagas import new, saga
from tests.support.ledger.servers import ask, open_server
from tests.support.waiting import eventually

WAITING_FOR_A_STANDBY = "SELECT query FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@pytest.fixture(autouse=True)
def keep_plans(monkeypatch):
    """A batch that discards the plans takes an ordinary transaction."""
    monkeypatch.setattr(postgresql, "REPLAN_INTERVAL_S", 3_600)
    monkeypatch.setattr(postgresql, "QUIET_REPLAN_INTERVAL_S", 3_600)


async def warm_up(ledger):
    """Start the sagas that plan the batch and prepare its statement."""
    for name in ("first", "second"):
        await ledger.start(new(saga(name)))


def is_stored(url, saga_id):
    return ask(url, "SELECT id FROM saga WHERE id = %s", saga_id) != []


@pytest.mark.slow
async def test_statement_that_arrives_after_half_a_lease_writes_nothing(postgres_ledger):
    """S11: its client has given up by then, and a read may have reported that the saga does not exist."""
    expired = """
        SELECT pid FROM pg_stat_activity
        WHERE datname = current_database() AND query LIKE 'WITH fence%%' AND now() - state_change > '3 s'
    """
    async with PostgresProxy.running(postgres_ledger) as proxy:
        ledger, _ = await open_server(proxy.url, retry_timeout_s=0, lease_s=6)
        await warm_up(ledger)
        proxy.delay(b'"late"')
        with pytest.raises(LedgerUnavailableError):
            await ledger.start(new(saga("late")))

        await eventually(lambda: ask(postgres_ledger, expired), what="half a lease has passed")
        response = await proxy.deliver()
        await ledger.close()

    assert b"SELECT 1" in response
    assert not is_stored(postgres_ledger, "late")


async def test_statement_that_arrives_after_its_resend_writes_nothing(postgres_ledger):
    async with PostgresProxy.running(postgres_ledger) as proxy:
        ledger, _ = await open_server(proxy.url, lease_s=600)
        await warm_up(ledger)
        proxy.delay(b'"late"')
        result = await ledger.start(new(saga("late")))

        response = await proxy.deliver()
        await ledger.close()

    assert result.started
    assert b"SELECT 1" in response
    assert b'"late"' not in response


async def test_standby_that_is_configured_under_an_open_connection_gets_a_commit(postgres_ledger):
    """S11: only the wait of a separate COMMIT can be cancelled."""
    ledger, _ = await open_server(postgres_ledger, retry_timeout_s=60, lease_s=600)
    await warm_up(ledger)

    try:
        ask(postgres_ledger, "ALTER SYSTEM SET synchronous_standby_names = 'absent'")
        ask(postgres_ledger, "SELECT pg_reload_conf()")
        await eventually(lambda: ask(postgres_ledger, "SHOW synchronous_standby_names") == [("absent",)], what="reload")

        for number in range(1_000):  # Commits begin to wait a moment after sessions see the setting.
            starting = asyncio.create_task(ledger.start(new(saga(f"order-{number}"))))
            await eventually(
                lambda task=starting: task.done() or ask(postgres_ledger, WAITING_FOR_A_STANDBY), what="a commit"
            )
            if waiting := ask(postgres_ledger, WAITING_FOR_A_STANDBY):
                break
    finally:
        ask(postgres_ledger, "ALTER SYSTEM RESET synchronous_standby_names")
        ask(postgres_ledger, "SELECT pg_reload_conf()")
        await ledger.close()

    assert ("COMMIT",) in waiting
    assert (await starting).started


async def test_statement_overrides_the_defaults_of_its_session(postgres_database):
    """S7, S11: a trigger sees the settings that the statement runs and commits with."""
    upgrade(postgres_database)
    ask(
        postgres_database,
        """
        CREATE TABLE seen AS SELECT '' AS id, '' AS query, '{}'::text[] AS settings LIMIT 0;
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO seen SELECT NEW.id, current_query(), array_agg(current_setting(name))
            FROM unnest('{synchronous_commit,transaction_isolation,lock_timeout,TimeZone}'::text[]) AS name;
            RETURN NULL;
        END $$;
        CREATE CONSTRAINT TRIGGER note AFTER INSERT ON saga INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()
        """,
    )
    defaults = (
        "synchronous_commit%3Doff",
        "default_transaction_isolation%3Dserializable",
        "default_transaction_read_only%3Don",
        "TimeZone%3DAsia/Tokyo",
    )
    url = f"{postgres_database}?options=" + "%20".join(f"-c{default}" for default in defaults)
    ledger, _ = await open_server(url, retry_timeout_s=0, lease_s=600)

    await warm_up(ledger)
    await ledger.close()

    [(query, settings)] = ask(postgres_database, "SELECT query, settings FROM seen WHERE id = 'second'")
    assert query != "COMMIT"
    assert settings == ["on", "read committed", "1s", "UTC"]


async def test_read_only_server_is_not_overridden(postgres_ledger):
    """An operator marks the old primary in this way, and may do so just before the session gets its settings."""
    ledger, _ = await open_server(postgres_ledger, retry_timeout_s=0, lease_s=600)
    await ledger.start(new(saga("first")))

    try:
        ask(postgres_ledger, "ALTER SYSTEM SET default_transaction_read_only = on")
        ask(postgres_ledger, "SELECT pg_reload_conf()")
        await eventually(lambda: ask(postgres_ledger, "SHOW default_transaction_read_only") == [("on",)], what="reload")

        with pytest.raises(LedgerUnavailableError):
            await ledger.start(new(saga("second")))
    finally:
        ask(postgres_ledger, "ALTER SYSTEM RESET default_transaction_read_only")
        ask(postgres_ledger, "SELECT pg_reload_conf()")
        await eventually(lambda: ask(postgres_ledger, "SHOW default_transaction_read_only") == [("off",)], what="reset")
        await ledger.close()

    assert not is_stored(postgres_ledger, "second")
