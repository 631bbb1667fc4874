"""Sagas with every feature of a release run across an upgrade: a rolling one, or one of a stopped ledger."""

import asyncio

import pytest
from typer.testing import CliRunner

from amends import RunningSaga, SagaClient, Service
from amends.cli.app import app
from tests.support.ledger.servers import ask
from tests.support.processes import CHECKOUT
from tests.support.release import call_under, migrate, python_path, releases_since
from tests.support.scenarios.processes import Process, coordinator
from tests.system.compatibility import depot
from tests.system.compatibility.application_tables import sessions_of
from tests.system.compatibility.workers import serving

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(600)]

NEWEST_FORMATS = {"0.3.0": 5, "0.4.0": 6, "0.5.0": 7, "0.6.0": 8, "0.7.0": 9}
"""The newest saga format of each release that lacks format 10."""

carrier = Service("rolling.Carrier", barrier=False)


@carrier.saga(timeout=depot.HOUR, signals=[depot.scan])
async def parcel(saga: RunningSaga, key: str) -> str:
    return " ".join([str((await saga.receive(depot.scan, key=key)).value) for _ in range(3)])


async def send_to_key(node, numbers):
    async with SagaClient(node.address) as client:
        for number in numbers:
            await client.signal(parcel, depot.scan, int(number), key="TRK1", event_id=number)


@pytest.fixture(autouse=True)
def _depot_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("DEPOT_FOLDER", str(tmp_path))


@pytest.fixture
def start_node(running, postgres_database, tmp_path):
    async def start(tree, name, **more):
        folder = tmp_path / name
        folder.mkdir()
        settings = {"AMENDS_LEDGER_URL": postgres_database, "AMENDS_NODE_NAME": name, "PYTHONPATH": python_path(tree)}
        return await running(coordinator(folder, **settings, **more))

    return start


@pytest.fixture
def start_worker(running, tmp_path):
    async def start(tree, *nodes):
        arguments = [depot.__name__, ",".join(node.address for node in nodes)]
        return await running(Process(arguments, {"PYTHONPATH": python_path(tree)}, tmp_path / "depot.log"))

    return start


def rows_of(url, query):
    with sessions_of(url)() as session:
        return session.connection().exec_driver_sql(query).all()


@pytest.mark.sampled(3)
@pytest.mark.parametrize("release", releases_since("0.3.0"))
async def test_sagas_of_a_stopped_ledger_finish(release, ledger_url, restore, upgraded_node):
    restore(release, "features", ledger_url)
    assert rows_of(ledger_url, "SELECT max(format) FROM saga") == [(NEWEST_FORMATS.get(release, 10),)]

    async with upgraded_node(ledger_url) as node, serving("depot", node.address, depot.depot, depot.till):
        await depot.finish(node.address, "a", release)

    assert rows_of(ledger_url, "SELECT saga_id, reason FROM dead_letter") == []


async def test_rolling_upgrade_replaces_the_nodes_and_then_the_workers_and_clients(
    previous_release, start_node, start_worker, postgres_database, tmp_path
):
    """The ledger is encrypted, so each node must also read what the other has encrypted.

    Two sagas get signals throughout, by id and by key. Each sender repeats the last signal of the sender before it.
    """
    key_file = tmp_path / "keys"
    key_file.write_text(CliRunner().invoke(app, ["key", "create"]).stdout)
    encryption = {"AMENDS_ENCRYPTION_KEY_FILE": str(key_file)}

    async def begin(tree, node, batch):
        await call_under(tree, depot.begin, node.address, batch)

    async def finish(tree, node, batch):
        await call_under(tree, depot.finish, node.address, batch)

    await migrate(postgres_database, python_path(previous_release))
    old = await start_node(previous_release, "old", **encryption)
    await migrate(postgres_database, "")
    new = await start_node(CHECKOUT, "new", **encryption)
    old_worker = await start_worker(previous_release, old, new)

    # Each node finishes the sagas of the other.
    await begin(previous_release, old, "across")
    await call_under(previous_release, depot.send_scans, old.address, "1")
    await call_under(previous_release, depot.send_scans, new.address, "123")
    await call_under(previous_release, depot.send_scans, old.address, "34")
    await send_to_key(new, "1")
    await begin(previous_release, old, "forth")
    await finish(previous_release, new, "forth")
    await begin(previous_release, new, "back")
    await finish(previous_release, old, "back")

    # A saga of today's SDK claims a key while the old node still runs.
    async with serving("carrier", new.address, carrier), SagaClient(new.address) as client:
        await client.start(parcel("TRK1"), saga_id="parcel")
        await send_to_key(new, "12")
        await asyncio.wait_for(depot.until_intent(client, "parcel", "scan-3"), depot.BOUND.total_seconds())

    # The workers and clients of both releases share the upgraded node.
    assert await old.stop() == 0
    await begin(CHECKOUT, new, "mixed")
    await start_worker(CHECKOUT, new)
    await finish(previous_release, new, "mixed")

    assert await old_worker.stop() == 0
    await finish(CHECKOUT, new, "across")

    await depot.send_scans(new.address, "45")
    async with serving("carrier", new.address, carrier), SagaClient(new.address) as client:
        await send_to_key(new, "23")
        await client.signal("tally", "approval", depot.Reply())
        assert await client.handle(depot.tally, "tally").result() == "1 2 3 4 5"
        assert await client.handle(parcel, "parcel").result() == "1 2 3"

    assert ask(postgres_database, "SELECT saga_id, reason FROM dead_letter") == []


@pytest.mark.exhaustive
async def test_previous_release_takes_over_if_the_first_upgraded_node_is_withdrawn(
    previous_release, start_node, start_worker, postgres_database
):
    await migrate(postgres_database, python_path(previous_release))
    old = await start_node(previous_release, "old")
    await migrate(postgres_database, "")
    new = await start_node(CHECKOUT, "new")
    await start_worker(previous_release, old, new)
    await call_under(previous_release, depot.begin, new.address, "a")

    assert await new.stop() == 0
    await call_under(previous_release, depot.finish, old.address, "a")

    assert ask(postgres_database, "SELECT saga_id, reason FROM dead_letter") == []
