"""A coordinator of release 0.7.0 runs a function that replies, but cannot return its replies."""

import asyncio

import pytest

from amends import NotYetError, SagaClient
from amends_coordinator.ledger.factory import upgrade
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.questions import BOUND, box_office, buy, close, sell
from tests.support.scenarios.races import node_process

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(400)]

GUESTS = [f"guest-{number}" for number in range(2)]


async def test_saga_moves_between_releases_and_keeps_its_replies(release_0_7_0, postgres_database, tmp_path):
    url = postgres_database  # On SQLite, a release cannot open a ledger with a later revision.
    await asyncio.to_thread(upgrade, url)
    async with in_process_coordinator(tmp_path, ledger_url=url) as node, box_office(node.address):
        handle = await node.client.start(sell(), saga_id="s")
        await handle.ask(buy, "ann", event_id="ann", timeout=BOUND)

    async with (
        node_process(tmp_path, url, PYTHONPATH=python_path(release_0_7_0)) as old,
        box_office(old.address),
        SagaClient(old.address) as client,
    ):
        for guest in GUESTS:
            with pytest.raises(NotYetError, match="is stored"):
                await client.ask("s", buy, guest, event_id=guest, timeout=BOUND)
        await client.signal("s", close)
        assert await client.handle(sell, "s").result(BOUND) == 1 + len(GUESTS)

    async with in_process_coordinator(tmp_path, ledger_url=url) as node:
        for guest in ("ann", GUESTS[-1]):
            assert (await node.client.ask("s", buy, guest, event_id=guest)).guest == guest
