"""An agent that runs in a tool or outside `sub_agents` is checked like any other."""

import pytest
from google.adk.agents import LlmAgent, ParallelAgent
from google.adk.models.llm_response import LlmResponse
from google.genai import types

from tests.sdk.adk.chat import Job, Model, agent, effects, with_chat, work
from tests.sdk.adk.nesting import NESTINGS, holding, in_workflow
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.stages import Plan, planner, stage


@pytest.mark.slow
@pytest.mark.parametrize("place", ["direct", "agent_tool", "single_turn", "loop_in_tool"])
@pytest.mark.parametrize("callback", ["before_model_callback", "after_model_callback"])
@pytest.mark.parametrize("kind", ["partial", "complete", "empty"])
@with_chat
async def test_partial_response_from_a_callback_rolls_back(chat, place, callback, kind):
    content = None if kind == "empty" else types.ModelContent("I will now")
    responses = [LlmResponse(content=content, partial=kind == "partial")]  # Only for the first iteration of a loop.
    helper = LlmAgent(
        name="helper", model=Model(calls=[]), **{callback: lambda **_: responses.pop() if responses else None}
    )

    status, reason = await chat.start(in_workflow(chat.sequence(agent("first", "a"), NESTINGS[place](chat, helper))))

    if kind == "partial" or (kind == "empty" and place == "single_turn"):
        assert status == "compensated"
        assert effects == ["a", "undo a"]
        assert reason.endswith("ended before it was complete")
    else:
        assert status == "committed"
        assert reason == ""
        assert effects == ["a"]


@with_chat
async def test_pivot_does_not_read_an_earlier_plan_of_a_planner_outside_sub_agents(chat):
    plan = planner('{"name": "a"}', output_schema=Plan)
    root = chat.sequence(holding(plan), pivot=lambda state: work(Job(**state["plan"])))
    assert await chat.start(root) == COMMITTED
    plan.before_model_callback = lambda **_: LlmResponse()
    status, reason = await chat.send("again")
    assert status == "compensated"
    assert effects == ["a"]
    assert "no agent wrote the state key 'plan'" in reason


@with_chat
async def test_custom_agent_can_run_a_parallel_agent_twice(chat):
    both = ParallelAgent(name="both", sub_agents=[stage("a"), stage("b")])
    assert await chat.start(chat.sequence(holding(both, both)), True) == COMMITTED
    assert sorted(effects) == ["a", "a", "b", "b"]
