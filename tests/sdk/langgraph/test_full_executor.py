"""Sync nodes that fill the event loop's default executor end in an outcome."""

import asyncio

import pytest
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver

import amends
from amends.langgraph._thread import deadlocks
from tests.sdk.langgraph.conftest import Shop
from tests.sdk.langgraph.nodes import buy

pytestmark = pytest.mark.slow

NAMES = [f"item{number}" for number in range(deadlocks.THREAD_COUNT + 4)]


class ThreadedSaver(AsyncSqliteSaver):
    """It uses the default executor, as `AsyncPostgresSaver` does."""

    async def aput_writes(self, *arguments, **options):
        await asyncio.to_thread(int)
        await super().aput_writes(*arguments, **options)


async def run_branches(tmp_path, saver_class, config=None):
    shop = Shop()
    async with (
        amends.embedded(f"sqlite:///{tmp_path}/ledger.db", services=[shop.service]) as shop.client,
        saver_class.from_conn_string(str(tmp_path / "graph.db")) as shop.saver,
    ):
        graph = shop.parallel(*(lambda state, name=name: {"notes": [buy(name).key]} for name in NAMES))
        return await shop.start(graph, config=shop.config | (config or {})), shop.names("s")


async def test_embedded_coordinator_needs_no_thread_of_the_application(tmp_path):
    run, effects = await run_branches(tmp_path, AsyncSqliteSaver)
    assert run.status == "committed"
    assert effects == sorted(NAMES)


async def test_deadlock_with_the_checkpointer_rolls_back_with_a_reason(tmp_path, monkeypatch):
    monkeypatch.setattr(deadlocks, "PATIENCE_S", 0.5)
    run, effects = await run_branches(tmp_path, ThreadedSaver)
    assert run.status == "compensated"
    assert effects == []
    assert "default executor" in str(run.error)


async def test_max_concurrency_avoids_the_deadlock(tmp_path):
    run, effects = await run_branches(tmp_path, ThreadedSaver, {"max_concurrency": 3})
    assert run.status == "committed"
    assert effects == sorted(NAMES)
