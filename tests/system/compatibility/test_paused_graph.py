"""A LangGraph graph that the released SDK paused for approval continues on this one."""

import os
import sys

import pytest
from langgraph.types import Command

from amends import ParticipantServer
from amends.langgraph import GraphRun
from tests.support.processes import CHECKOUT, spawn_async
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.system.compatibility import paused_graph

pytestmark = [pytest.mark.slow, pytest.mark.compatibility]


async def test_released_graph_resumes_without_repeating_a_step(third_release, tmp_path):
    database = str(tmp_path / "graph.db")
    async with in_process_coordinator(tmp_path) as node:
        server = ParticipantServer("payments", coordinator=node.address)
        server.add(paused_graph.service)
        command = (sys.executable, "-c", f"from {paused_graph.__name__} import start; start()", node.address, database)
        environment = {**os.environ, "PYTHONPATH": python_path(third_release)}
        async with server:
            async with spawn_async(*command, cwd=CHECKOUT, env=environment) as process:
                assert await process.wait() == 0
            assert paused_graph.calls == ["a", "b"]
            repeated = await paused_graph.run(node.address, database, paused_graph.order())
            assert [each.value for each in repeated.interrupts] == ["Pay whom?"]
            resumed = await paused_graph.run(node.address, database, Command(resume="c"))
    assert (resumed.status, paused_graph.calls) == ("committed", ["a", "b", "c"])
    assert isinstance(resumed.values["earlier"], GraphRun)
