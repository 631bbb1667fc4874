"""An agent that runs in a tool or outside `sub_agents` is checked like any other."""

from uuid import uuid4

import pytest
from google.adk.agents import LlmAgent
from google.adk.models.llm_response import LlmResponse
from google.genai import types
from pydantic import BaseModel, Field

from amends.adk import saga_stage
from tests.sdk.adk.chat import Job, Model, agent, effects, with_chat, work
from tests.sdk.adk.custom_agents import Coded
from tests.sdk.adk.nesting import NESTINGS, holding, in_workflow
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.payload_steps import CARD, PARCEL, Card, Parcel, billing, deliver
from tests.sdk.adk.stages import Plan, pause, planner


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

    if kind == "partial" or (kind == "empty" and place in ("single_turn", "loop_in_tool")):
        assert status == "compensated"
        assert effects == ["a", "undo a"]
        assert reason.endswith("ended before it was complete")
    else:
        assert status == "committed"
        assert reason == ""
        assert effects == ["a"]


def delivering():
    return saga_stage(deliver, input_key="plan", read_only=True)


@pytest.mark.parametrize("place", ["agent_tool", "no_plugins", "own_runner"])
@with_chat
async def test_excluded_field_of_a_planner_outside_sub_agents_reaches_a_stage_in_the_same_tool(chat, place):
    helper = holding(planner(PARCEL, output_schema=Parcel), delivering())
    assert await chat.start(chat.sequence(NESTINGS[place](chat, helper))) == COMMITTED
    assert effects == ["door 7"]


def building(plan):
    """Return an agent that has a planner only in its code."""

    async def code(state):
        yield plan

    return Coded(name="helper", code=code)


class Conditional(BaseModel):
    name: str
    note: str = Field("none", exclude_if=lambda note: "door" in note)


class Generated(BaseModel):
    name: str
    note: str = Field(default_factory=lambda: uuid4().hex, exclude=True)


@pytest.mark.parametrize("schema", [Parcel, Conditional, Generated])
@with_chat
async def test_excluded_field_of_a_planner_in_a_field_survives_a_pause(chat, schema):
    await chat.start(chat.sequence(holding(planner(PARCEL, output_schema=schema)), pause(), delivering()), True)
    assert await chat.answer(0) == COMMITTED
    assert effects == ["door 7"]


@pytest.mark.parametrize("schema", [Parcel, Conditional, Generated])
@pytest.mark.parametrize(("place", "pauses"), [("agent_tool", False), ("agent_tool", True), ("direct", True)])
@with_chat
async def test_lost_excluded_field_of_a_planner_outside_sub_agents_rolls_back(chat, place, pauses, schema):
    helper = NESTINGS[place](chat, building(planner(PARCEL, output_schema=schema)))
    outcome = await chat.start(chat.sequence(helper, *[pause()] * pauses, delivering()), True)
    status, reason = await chat.answer(0) if pauses else outcome
    assert status == "compensated"
    assert effects == []
    assert "sensitive field 'note'" in reason


@with_chat
async def test_generated_excluded_field_is_no_loss(chat):
    helper = building(planner('{"name": "a"}', output_schema=Generated))
    await chat.start(chat.sequence(helper, pause(), delivering()), True)
    assert await chat.answer(0) == COMMITTED
    assert effects == ["none"]


@pytest.mark.parametrize("parent", [holding, building])
@with_chat
async def test_secret_of_a_planner_outside_sub_agents_is_restored_or_rolls_back(chat, parent):
    helper = parent(planner(CARD, output_schema=Card))
    await chat.start(chat.sequence(helper, pause(), billing(lambda state: state["plan"])), True)
    chat.state["plan"] = {"number": "**********", "holder": "a"}  # A database stores the state as JSON.
    status, reason = await chat.answer(0)
    expected = ("committed", ["4242"], False) if parent is holding else ("compensated", [], True)
    assert (status, effects, "only the mask" in reason) == expected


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
