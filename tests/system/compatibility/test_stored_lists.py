"""Today's filters find the sagas that a release stored before it had those filters."""

import asyncio

import pytest

from amends_coordinator.ledger.factory import upgrade
from tests.support.release import call_under, migrate, python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.races import node_process
from tests.system.compatibility import listed_sagas

pytestmark = [pytest.mark.compatibility, pytest.mark.exhaustive]


async def store(release, client, ledger_url, folder):
    await migrate(ledger_url, python_path(release))
    async with node_process(folder, ledger_url, PYTHONPATH=python_path(release)) as node:
        await call_under(release, client, node.address)


async def listed_after_upgrade(ledger_url, folder, **filters):
    await asyncio.to_thread(upgrade, ledger_url)
    async with in_process_coordinator(folder, ledger_url=ledger_url) as node:
        return {saga.saga_id async for saga in node.client.list(**filters)}


async def test_family_that_a_release_stored_is_listed_by_its_parent(release_0_3_0, ledger_url, tmp_path):
    await store(release_0_3_0, listed_sagas.store_family, ledger_url, tmp_path)

    assert await listed_after_upgrade(ledger_url, tmp_path, parent="p") == {"p~go"}
    assert await listed_after_upgrade(ledger_url, tmp_path, without_parent=True) == {"p"}


async def test_failures_that_a_release_stored_can_be_filtered(release_0_5_0, ledger_url, tmp_path):
    await store(release_0_5_0, listed_sagas.store_timeouts, ledger_url, tmp_path)

    assert await listed_after_upgrade(ledger_url, tmp_path, given_up=True) == {"late", "parent", "parent~go"}
