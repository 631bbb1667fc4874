"""Agent pipelines that the released SDK left paused or interrupted finish or roll back on this one."""

import os
import sys

import pytest
from google.genai import types

from amends import ParticipantServer
from tests.support.processes import CHECKOUT, spawn_async
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.system.compatibility import paused_agents

pytestmark = [pytest.mark.slow, pytest.mark.compatibility, pytest.mark.filterwarnings(r"ignore:.*\[EXPERIMENTAL\]")]


async def resume(address, database, session):
    """Answer the question, if there is one. The model then repeats its payment to "b" and adds one to "c"."""
    runner = paused_agents.runner(address, database, "bc", asks_first=session == "first")
    stored = await runner.session_service.get_session(app_name="app", user_id="u", session_id=session)
    asked = [call for event in stored.events if event.long_running_tool_ids for call in event.get_function_calls()]
    answers = [types.Part(function_response={"id": each.id, "name": each.name, "response": {}}) for each in asked]
    message = types.UserContent(answers) if answers else None
    invocation = stored.events[0].invocation_id
    run = runner.run_async(user_id="u", session_id=session, new_message=message, invocation_id=invocation)
    state = [event async for event in run][-1].actions.state_delta
    await runner.close()
    assert state["saga_id"] == stored.state["saga_id"]
    return state["saga_status"], "".join(payee for saga_id, payee in paused_agents.paid if saga_id == state["saga_id"])


@pytest.mark.sampled(1)
async def test_released_pipeline_resumes_without_repeating_a_step(later_release, tmp_path, request):
    database = str(tmp_path / "sessions.db")
    async with in_process_coordinator(tmp_path) as node:
        server = ParticipantServer("payments", coordinator=node.address)
        server.add(paused_agents.service)
        command = (sys.executable, "-c", f"from {paused_agents.__name__} import start; start()", node.address, database)
        environment = {**os.environ, "PYTHONPATH": python_path(later_release), "PYTHONWARNINGS": "ignore"}
        async with server:
            async with spawn_async(*command, cwd=CHECKOUT, env=environment) as process:
                assert await process.wait() == 0
            outcomes = [await resume(node.address, database, session) for session in ("first", "second", "crashed")]

    if request.node.callspec.params["later_release"] == "release_0_1_0_second":
        # Its step names do not say which call added them, so no event proves that a step's call has finished.
        assert outcomes == [("compensated", "")] * 3
    else:
        assert outcomes == [("committed", "bcz"), ("committed", "abcz"), ("committed", "abcz")]
