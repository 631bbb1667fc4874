"""A saga commits only if each stage that asked was approved and has run."""

import pytest
from google.adk.agents import BaseAgent, SequentialAgent
from google.genai import types

from amends.adk import saga_stage
from tests.agents.chat import Job, effects, rehearsed, work
from tests.agents.test_stages import COMMITTED, stage


class Filter(BaseAgent):
    """Yields only its sub-agent's questions, or only its other events."""

    questions: bool

    async def _run_async_impl(self, ctx):
        async for event in self.sub_agents[0].run_async(ctx):
            if bool(event.long_running_tool_ids) == self.questions:
                yield event


def charge():
    return saga_stage(work, request=lambda state: Job("charge"), name="charge", require_confirmation=True)


def once(callback_context):
    if callback_context.state.get("seen"):
        return types.ModelContent("already handled")
    callback_context.state["seen"] = True
    return None


@pytest.mark.parametrize(("confirmed", "expected"), [(True, "skipped it"), (False, "declined the call of charge")])
@rehearsed
async def test_stage_that_is_skipped_after_its_answer_rolls_back(chat, confirmed, expected):
    group = SequentialAgent(name="group", sub_agents=[charge()], before_agent_callback=once)
    await chat.start(chat.sequence(stage("reserve"), group, stage("ship")), True)
    status, reason = await chat.answer(0, confirmed=confirmed)
    assert (status, effects) == ("compensated", ["reserve", "undo reserve"])
    assert expected in reason


@rehearsed
async def test_dropped_question_rolls_back(chat):
    quiet = Filter(name="quiet", sub_agents=[charge()], questions=False)
    status, reason = await chat.start(chat.sequence(quiet, stage("ship")), True)
    assert (status, effects) == ("compensated", [])
    assert "did not yield" in reason


@rehearsed
async def test_approved_stage_commits_if_only_its_result_is_dropped(chat):
    await chat.start(chat.sequence(Filter(name="quiet", sub_agents=[charge()], questions=True)), True)
    assert (await chat.answer(0), effects) == (COMMITTED, ["charge"])


@rehearsed
async def test_decline_holds_when_the_input_has_changed(chat):
    asking = saga_stage(work, request=lambda state: Job("charge", state["size"]), require_confirmation=True)
    await chat.start(chat.sequence(asking), True, state_delta={"size": 1})
    status, _ = await chat.answer(0, confirmed=False, state_delta={"size": 2})
    assert (status, len(chat.questions), effects) == ("compensated", 1, [])


@rehearsed
async def test_equal_stage_after_the_commit_needs_its_own_approval(chat):
    await chat.start(chat.sequence(charge(), after_commit=[charge()]), True)
    await chat.answer(0)
    await chat.answer(0)
    assert (len(chat.questions), effects) == (2, ["charge"])
    assert (await chat.answer(1), effects) == (COMMITTED, ["charge", "charge"])
