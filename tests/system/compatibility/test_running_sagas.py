"""Sagas with every feature of a release run across an upgrade: a rolling one, or one of a stopped ledger."""

import pytest

from tests.support.ledger.servers import ask
from tests.support.processes import CHECKOUT
from tests.support.release import call_under, migrate, python_path, release_fixtures_since
from tests.support.scenarios.processes import Process, coordinator
from tests.system.compatibility import depot

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(600)]

NEWEST_FORMATS = {
    "release_0_3_0": 5,
    "release_0_4_0": 6,
    "release_0_5_0": 7,
    "release_0_6_0": 8,
    "release_0_7_0": 9,
}
"""The newest saga format of each release that lacks format 10."""


@pytest.fixture(autouse=True)
def _depot_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("DEPOT_FOLDER", str(tmp_path))


@pytest.fixture
def start_node(running, postgres_database, tmp_path):
    async def start(tree, name):
        folder = tmp_path / name
        folder.mkdir()
        settings = {"AMENDS_LEDGER_URL": postgres_database, "AMENDS_NODE_NAME": name, "PYTHONPATH": python_path(tree)}
        return await running(coordinator(folder, **settings))

    return start


@pytest.fixture
def start_worker(running, tmp_path):
    async def start(tree, *nodes):
        arguments = [depot.__name__, ",".join(node.address for node in nodes)]
        return await running(Process(arguments, {"PYTHONPATH": python_path(tree)}, tmp_path / "depot.log"))

    return start


@pytest.mark.sampled(2)
@pytest.mark.parametrize("fixture_name", release_fixtures_since("release_0_3_0"))
async def test_sagas_of_a_stopped_ledger_finish(fixture_name, request, start_node, start_worker, postgres_database):
    release = request.getfixturevalue(fixture_name)
    await migrate(postgres_database, python_path(release))
    old_node = await start_node(release, "old")
    old_worker = await start_worker(release, old_node)
    await call_under(release, depot.begin, old_node.address, "a")
    await old_worker.stop()
    await old_node.stop()
    assert ask(postgres_database, "SELECT max(format) FROM saga") == [(NEWEST_FORMATS.get(fixture_name, 10),)]

    await migrate(postgres_database, "")
    node = await start_node(CHECKOUT, "new")
    await start_worker(CHECKOUT, node)
    await depot.finish(node.address, "a", await call_under(release, depot.sdk_release))

    assert ask(postgres_database, "SELECT saga_id, reason FROM dead_letter") == []


async def test_rolling_upgrade_replaces_the_nodes_and_then_the_workers_and_clients(
    previous_release, start_node, start_worker, postgres_database
):
    version = await call_under(previous_release, depot.sdk_release)

    async def begin(tree, node, batch):
        await call_under(tree, depot.begin, node.address, batch)

    async def finish(tree, node, batch):
        await call_under(tree, depot.finish, node.address, batch, version)

    await migrate(postgres_database, python_path(previous_release))
    old = await start_node(previous_release, "old")
    await migrate(postgres_database, "")
    new = await start_node(CHECKOUT, "new")
    old_worker = await start_worker(previous_release, old, new)

    # Each node finishes the sagas of the other.
    await begin(previous_release, old, "across")
    await begin(previous_release, old, "forth")
    await finish(previous_release, new, "forth")
    await begin(previous_release, new, "back")
    await finish(previous_release, old, "back")

    # The workers and clients of both releases share the upgraded node.
    assert await old.stop() == 0
    await begin(CHECKOUT, new, "mixed")
    await start_worker(CHECKOUT, new)
    await finish(previous_release, new, "mixed")

    assert await old_worker.stop() == 0
    await finish(CHECKOUT, new, "across")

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
