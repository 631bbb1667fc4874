"""A loop that writes a time beside each item, and asks the user about each, always reaches an outcome."""

from itertools import count
from typing import Any

import pytest
from google.adk.agents import BaseAgent, LlmAgent
from google.adk.events import Event, EventActions
from google.adk.models.base_llm import BaseLlm
from google.adk.models.llm_response import LlmResponse
from google.adk.tools import LongRunningFunctionTool
from google.genai import types

from amends.adk import saga_stage, saga_tool
from tests.sdk.adk.apps import login, wait
from tests.sdk.adk.chat import Job, effects, with_chat, work
from tests.sdk.adk.loops import finish
from tests.sdk.adk.outcomes import UNPROVEN, is_rolled_back

pytestmark = pytest.mark.slow
KINDS = ["stage", "tool", "login", "wait"]


class Asker(BaseLlm):
    """Calls each of its tools with the current item."""

    model: str = "asker"
    current: Any
    made: int = 0

    async def generate_content_async(self, llm_request, stream=False):
        tools = list(llm_request.tools_dict)
        part = types.Part(text="Done.")
        if self.made < len(tools):
            part = types.Part.from_function_call(name=tools[self.made], args={"name": self.current[-1]})
        self.made = 0 if part.text else self.made + 1
        yield LlmResponse(content=types.ModelContent([part]))


def asking(kind, current):
    if kind == "stage":
        return saga_stage(work, name="worker", request=lambda state: Job(current[-1]), require_confirmation=True)
    first = {"login": [login], "wait": [LongRunningFunctionTool(wait)]}.get(kind, [])
    tool = saga_tool(work, repeatable=not first, require_confirmation=not first)
    return LlmAgent(name="worker", model=Asker(current=current), tools=[*first, tool])


def timed_loop(kind, where, *, midway=False):
    """Return a loop that writes the time to a key of its own, or else in one text with the item."""
    current = []
    clock = count(1000)
    done = set()

    class Loop(BaseAgent):
        async def _run_async_impl(self, ctx):
            for item in [each for each in "abc" if not (midway and each in done)]:
                current.append(item)
                given = {"actions": EventActions(state_delta={"item": item, "at": next(clock)})}
                given = given if where == "key" else {"content": types.ModelContent(f"{item} at {next(clock)}")}
                yield Event(author=self.name, invocation_id=ctx.invocation_id, **given)
                is_paused = False
                async for event in self.sub_agents[0].run_async(ctx):
                    yield event
                    is_paused |= bool(event.long_running_tool_ids)
                if is_paused:
                    return
                done.add(item)

    return Loop(name="buyer", sub_agents=[asking(kind, current)])


@pytest.mark.parametrize("kind", KINDS)
@with_chat
async def test_item_beside_a_time_identifies_its_turn(chat, kind):
    outcome = await finish(chat, chat.sequence(timed_loop(kind, "key")))
    assert outcome == UNPROVEN
    assert effects == [*"abc"]
    assert len(chat.questions) == 3


@pytest.mark.parametrize("kind", KINDS)
@with_chat
async def test_new_time_under_rerun_rolls_back_at_once_and_is_named(chat, kind):
    outcome = await finish(chat, chat.sequence(timed_loop(kind, "key"), resume="rerun"))
    assert is_rolled_back(outcome)
    assert effects == ["a", "undo a"]
    assert "(state key 'at')" in outcome[1]


@pytest.mark.parametrize("kind", KINDS)
@with_chat
async def test_loop_from_the_top_does_not_ask_forever(chat, kind):
    assert is_rolled_back(await finish(chat, chat.sequence(timed_loop(kind, "text"))))


@pytest.mark.parametrize("kind", ["tool", "login", "wait"])
@with_chat
async def test_new_text_does_not_hide_the_answer_of_a_loop_that_continues_midway(chat, kind):
    outcome = await finish(chat, chat.sequence(timed_loop(kind, "text", midway=True)))
    assert outcome == UNPROVEN
    assert effects == [*"abc"]
    assert len(chat.questions) == 3
