"""A graph's process gets SIGKILL, and another repeats the start."""

import sys

import pytest

from amends.langgraph._resumes import lease
from amends.langgraph._tasks.callbacks import Tasks
from amends.langgraph._tasks.run_state import RECORD_NOTE
from amends.langgraph._thread.checkpoints import Thread
from tests.sdk.langgraph import killed
from tests.sdk.langgraph.nodes import buys
from tests.support.processes import CHECKOUT, spawn_async

COMMIT = ("before-graph.sync.tea", "before-step.exit.pot", "after-step.async.tea", "before-commit.exit.tea")
ROLL_BACK = ("after-step.sync.pot", "after-step.async.pot", "after-step.exit.pot")
"""The kill point, the durability, and the drink that the second run chooses. The first run chooses tea."""


@pytest.mark.slow
@pytest.mark.crash
@pytest.mark.invariant("S3", "S4")
async def test_each_effect_happens_once_or_is_undone(shop, tmp_path, monkeypatch):
    monkeypatch.setattr(lease, "LEASE_S", 0.5)
    command = (sys.executable, "-m", killed.__name__, shop.client.target, tmp_path / "graph.db", *COMMIT, *ROLL_BACK)
    async with spawn_async(*command, cwd=CHECKOUT) as process:
        assert await process.wait() == 0
    for saga_id in (*COMMIT, *ROLL_BACK):
        drink = saga_id.rpartition(".")[2]
        run = await killed.run(shop.client, killed.order(shop.saver, drink=drink), saga_id)
        expected = ("committed", ["box", "cup", "lid", drink]) if saga_id in COMMIT else ("compensated", [])
        assert (run.status, shop.names(saga_id)) == expected, saga_id
    assert shop.log.count("cup") == len(COMMIT) + len(ROLL_BACK)


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1])
async def test_claim_is_stored_before_the_next_node_in_any_handler_order(shop, monkeypatch, order):
    """A kill in the next node must not lose the claim, or the resumed run would roll back."""
    handlers = Tasks.handlers.func
    accepted = []
    monkeypatch.setattr(Tasks, "handlers", property(lambda tasks: handlers(tasks)[::order]))

    async def reads_records(state):
        accepted.extend(steps for _, _, steps, *_ in await Thread(shop.saver, shop.config, "s").notes(RECORD_NOTE))

    assert (await shop.start(shop.chain(buys("cup"), reads_records))).status == "committed"
    assert accepted == [["cup"]]
