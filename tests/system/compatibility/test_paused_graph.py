"""A LangGraph thread that the released SDK paused or rolled back continues on this one."""

import os
import sys
from contextlib import asynccontextmanager
from functools import partial

import pytest
from langgraph.types import Command

from amends import ParticipantServer
from amends.langgraph import GraphRun
from tests.support.processes import CHECKOUT, spawn_async
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.system.compatibility import paused_graph

pytestmark = [pytest.mark.slow, pytest.mark.compatibility]


@asynccontextmanager
async def stored_by(release, function, tmp_path):
    """Call a function of `paused_graph` in a release. Yield `paused_graph.run` for the same thread."""
    database = str(tmp_path / "graph.db")
    paused_graph.calls.clear()
    async with in_process_coordinator(tmp_path) as node:
        server = ParticipantServer("payments", coordinator=node.address)
        server.add(paused_graph.service)
        code = f"from {paused_graph.__name__} import {function}; {function}()"
        command = (sys.executable, "-c", code, node.address, database)
        environment = {**os.environ, "PYTHONPATH": python_path(release)}
        async with server:
            async with spawn_async(*command, cwd=CHECKOUT, env=environment) as process:
                assert await process.wait() == 0
            yield partial(paused_graph.run, node.address, database)


@pytest.mark.sampled(1)
async def test_released_graph_resumes_without_repeating_a_step(recent_release, tmp_path):
    async with stored_by(recent_release, "start", tmp_path) as run:
        assert paused_graph.calls == ["a", "b"]
        repeated = await run(paused_graph.order())
        assert [each.value for each in repeated.interrupts] == ["Pay whom?"]
        resumed = await run(Command(resume="c"))
    assert resumed.status == "committed"
    assert paused_graph.calls == ["a", "b", "c"]
    assert isinstance(resumed.values["earlier"], GraphRun)


@pytest.mark.exhaustive
async def test_saga_after_a_released_rollback_charges_again(recent_release, tmp_path):
    async with stored_by(recent_release, "fail", tmp_path) as run:
        second = await run({"item": "cup"}, paused_graph.CHECKOUT, "second")
        failed = await run({"item": "sold-out"}, paused_graph.CHECKOUT)
    assert second.status == "committed"
    assert paused_graph.calls == ["sold-out", "refund sold-out", "cup"]
    assert failed.status == "compensated"
    assert failed.values == {"item": "sold-out", "paid": True}
