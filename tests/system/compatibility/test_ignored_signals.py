"""A node of 0.5.0 reads and finishes a saga whose wait has counted ignored signals."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from amends import Saga, SagaClient, SignalIgnoredError, is_one_of
from amends_coordinator.ledger.factory import upgrade
from tests.support.ledger.servers import ask
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.processes import coordinator

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.timeout(300)]

BOUND = timedelta(seconds=60)


@dataclass
class Event:
    status: str


PENDING = Event("pending")
PAID = Event("paid")

checkout = Saga("checkout", input=Event)
checkout.wait_for("deposit", Event, until=lambda event: is_one_of(event.status, "paid"))
checkout.wait_for("rest", Event, until=lambda event: is_one_of(event.status, "paid"))
checkout.wait_for("tip", Event, until=lambda event: is_one_of(event.status, "paid"), timeout=timedelta(seconds=1))


async def test_old_node_finishes_waits_that_have_ignored_signals(release_0_5_0, postgres_database, tmp_path):
    """The first wait is under way, and the others have not begun. The last gets no answer."""
    await asyncio.to_thread(upgrade, postgres_database)
    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
        handle = await new.client.start(checkout, PENDING, saga_id="s")
        formats = ask(postgres_database, "SELECT format FROM saga")
        await asyncio.gather(*(handle.signal(step, PENDING) for step in ["deposit"] * 12 + ["rest", "rest", "tip"]))
        assert ask(postgres_database, "SELECT format FROM saga") == formats

    released = python_path(release_0_5_0)
    old = coordinator(tmp_path, AMENDS_LEDGER_URL=postgres_database, AMENDS_NODE_NAME="old", PYTHONPATH=released)
    try:
        await old.start()
        async with SagaClient(old.address) as client:
            handle = client.handle(checkout, "s")
            assert len((await handle.get()).intents) == 3
            with pytest.raises(SignalIgnoredError):
                await handle.signal("deposit", PENDING, raise_if_ignored=True)
            await handle.signal("deposit", PAID)
            await handle.signal("rest", PAID)
            failure = (await handle.wait(BOUND)).failure
        assert failure.step == "tip"
        assert failure.reason == "SIGNAL_TIMED_OUT"
    finally:
        await old.kill()

    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
        saga = await new.client.get("s")
    assert {wait.step: wait.ignored_signal_count for wait in saga.intents} == {"deposit": 10, "rest": 2, "tip": 1}
