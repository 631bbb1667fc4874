"""The outbox rows, Django tables, key files and auth files of a release still work."""

import os
import subprocess
import sys
from datetime import timedelta

import pytest
from sqlalchemy.orm import sessionmaker

from amends import Credentials, SagaClient, outbox
from tests.support import mysql
from tests.support.engines import outside_engine
from tests.support.processes import CHECKOUT
from tests.support.release import call_under, python_path, release_fixtures_since
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.races import node_process
from tests.support.waiting import eventually
from tests.system.compatibility import application_tables
from tests.system.compatibility.approvals import CARD, approval, queue_start, start_approval

pytestmark = [pytest.mark.compatibility, pytest.mark.slow]

BOUND = timedelta(seconds=60)


async def assert_delivers_event(url):
    publisher = outbox.MemoryPublisher()
    with outside_engine(url) as engine:
        async with outbox.Relay(sessionmaker(engine), publisher):
            (event,) = await publisher.received(1, timeout_s=BOUND.total_seconds())

    assert (event.topic, event.key, event.payload) == ("orders", "o-1", b"paid")


@pytest.mark.sampled(2)
async def test_event_in_a_releases_outbox_is_delivered(each_release, tmp_path):
    url = f"sqlite:///{tmp_path / 'shop.db'}"
    await call_under(each_release, application_tables.publish_event, url)

    await assert_delivers_event(url)


@mysql.ONLY
@pytest.mark.parametrize("later_release", release_fixtures_since("release_0_11_0"), indirect=True)
async def test_event_in_a_releases_outbox_on_mysql_is_delivered(later_release, postgres_database):
    await call_under(later_release, application_tables.publish_event, postgres_database)

    await assert_delivers_event(postgres_database)


async def approved_output(client):
    handle = client.handle(approval, "s")
    await handle.signal("approved", CARD)
    return await handle.result(BOUND)


def is_empty(engine):
    with engine.connect() as connection:
        return connection.exec_driver_sql("SELECT 1 FROM amends_outbox").first() is None


@pytest.mark.sampled(2)
async def test_start_in_a_releases_outbox_runs_its_saga(later_release, tmp_path):
    url = f"sqlite:///{tmp_path / 'shop.db'}"
    await call_under(later_release, queue_start, url)

    with outside_engine(url) as engine:
        async with in_process_coordinator(tmp_path) as node, outbox.Relay(sessionmaker(engine), client=node.client):
            await eventually(lambda: is_empty(engine), what="the start is delivered", bound_s=BOUND.total_seconds())

            assert await approved_output(node.client) == CARD


@pytest.mark.exhaustive
async def test_django_tables_of_a_release_migrate_and_keep_their_rows(recent_release, tmp_path):
    path = tmp_path / "shop.db"
    applied = await call_under(recent_release, application_tables.migrate_django, path)
    await call_under(recent_release, application_tables.publish_event, f"sqlite:///{path}")

    upgraded = await call_under(CHECKOUT, application_tables.migrate_django, path)

    assert upgraded[: len(applied)] == applied
    assert upgraded == await call_under(CHECKOUT, application_tables.migrate_django, tmp_path / "new.db")
    await assert_delivers_event(f"sqlite:///{path}")


def run_cli(release, folder, *arguments):
    environment = os.environ | {"PYTHONPATH": python_path(release)}
    command = [sys.executable, "-m", "amends.cli", *arguments]
    return subprocess.check_output(command, cwd=folder, env=environment, text=True)


@pytest.mark.sampled(2)
async def test_key_file_and_auth_file_of_a_release_open_its_encrypted_ledger(later_release, tmp_path):
    url = f"sqlite:///{tmp_path / 'ledger.db'}"
    token = run_cli(later_release, tmp_path, "token", "create", "admin", "--role", "operator").strip()
    key_file = tmp_path / "ledger.keys"
    key_file.touch(mode=0o600)
    key_file.write_text(run_cli(later_release, tmp_path, "key", "create"))
    encrypted = {"AMENDS_ENCRYPTION_KEY_FILE": str(key_file)}

    async with node_process(tmp_path, url, PYTHONPATH=python_path(later_release), **encrypted) as old:
        await call_under(later_release, start_approval, old.address)
    assert not any(CARD.number.encode() in file.read_bytes() for file in tmp_path.glob("ledger.db*") if file.is_file())

    async with (
        node_process(tmp_path, url, AMENDS_AUTH_FILE=str(tmp_path / "auth.toml"), **encrypted) as new,
        SagaClient(new.address, credentials=Credentials(token=token)) as client,
    ):
        assert await approved_output(client) == CARD
