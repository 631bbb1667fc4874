"""A custom agent that loops over a sub-agent runs one turn for each item, wherever a resume finds it."""

import asyncio
from itertools import product
from typing import Any

import pytest
from google.adk.agents import BaseAgent, LlmAgent
from google.adk.events import Event, EventActions
from google.genai import types

from amends.adk import current_saga, saga_stage, saga_tool
from tests.sdk.adk.chat import Job, agent, effects, hooks, with_chat, work
from tests.sdk.adk.custom_agents import AFTER_A_SKIP, FORMS, Coded
from tests.sdk.adk.models import Worker
from tests.sdk.adk.outcomes import COMMITTED, UNPROVEN

pytestmark = pytest.mark.slow

WAYS = ["text", "state", "temp", "direct", "instruction"]
PROMPTS = ["function", "agent callback", "model callback", "edited message"]


class ForEach(BaseAgent):
    """Passes each item in the way that `way` names. With a `database`, it continues midway."""

    way: str
    current: Any
    database: Any = None
    keeps: bool = False

    async def _run_async_impl(self, ctx):
        for item in "abc":
            if item in (self.database or ()):
                current_saga().keep(*[each.name for each in self.sub_agents] * self.keeps)
                continue
            self.current.append(item)
            if fields := self.give(ctx, item):
                yield Event(author=self.name, invocation_id=ctx.invocation_id, branch=ctx.branch, **fields)
            for child in self.sub_agents:
                async for event in child.run_async(ctx):
                    yield event
                    if event.long_running_tool_ids:
                        return
            if self.database is not None:
                self.database.add(item)
            if kill := hooks.pop(f"after {item}", None):
                kill()
                await asyncio.Event().wait()

    def give(self, ctx, item):
        if self.way == "direct":
            ctx.session.state["item"] = item
        if self.way == "instruction":
            self.find_agent("worker").instruction = f"Buy {item}."
        key = {"state": "item", "temp": "temp:item"}.get(self.way)
        text = {"content": types.ModelContent(f"Buy {item}.")} if self.way == "text" else None
        return {"actions": EventActions(state_delta={key: item})} if key else text


def prompting(way, current):
    """Return the options of a model that reads its item from a variable."""

    def set_item(callback_context):
        callback_context.state["item"] = current[-1]

    async def instruct(context, request):
        request.append_instructions([f"Buy {current[-1]}."])

    def edit(llm_request, callback_context):
        if not (part := llm_request.contents[0].parts[0]).text.endswith("."):
            part.text += f" Buy {current[-1]}."

    return {
        "function": {"instruction": lambda context: f"Buy {current[-1]}."},
        "agent callback": {"instruction": "Buy {item}.", "before_agent_callback": set_item},
        "model callback": {"before_model_callback": instruct},
        "edited message": {"before_model_callback": edit},
    }.get(way, {})


async def run_loop(chat, way, stop, child="model", *, resume=True, midway=True):
    current = []
    asks = stop == "pause"

    async def delegate(state):
        yield "worker"

    if child == "stage":
        worker = saga_stage(work, request=lambda state: Job(state["item"]), name="worker", require_confirmation=asks)
    else:
        tool = saga_tool(work, repeatable=True, require_confirmation=asks and child != "with approver")
        worker = LlmAgent(
            name="worker", model=Worker(calls=[], current=current), tools=[tool], **prompting(way, current)
        )
    children = [Coded(name="inner", code=delegate, sub_agents=[worker]) if child == "nested" else worker]
    if child == "with approver":
        children += [saga_stage(work, request=lambda state: Job("ok"), name="approver", require_confirmation=True)]
    options = {"database": set() if midway else None, "keeps": resume == "rerun"}
    hooks[stop] = chat.kill
    root = chat.sequence(ForEach(name="buyer", way=way, current=current, sub_agents=children, **options), resume=resume)
    outcome = await chat.start(root, True)
    for _ in range(3 if asks else 1):
        outcome = await (chat.answer(-1) if asks else chat.resume())
    return outcome, "".join(each for each in effects if each != "ok")


@pytest.mark.slow
@pytest.mark.parametrize(("way", "stop"), [*product(WAYS, ["after a"]), *product(WAYS[:2], ["b", "pause"])])
@pytest.mark.parametrize("midway", [True, False])
@pytest.mark.parametrize("resume", FORMS)
@with_chat
async def test_each_item_gets_one_turn(chat, way, stop, midway, resume):
    expected = COMMITTED if midway and stop != "after a" else AFTER_A_SKIP[resume]  # It only continues a turn.
    assert await run_loop(chat, way, stop, resume=resume, midway=midway) == (expected, "abc")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "stop"), [*product(PROMPTS, ["after a"]), *product(PROMPTS[:1], ["b", "after b", "pause"])]
)
@pytest.mark.parametrize(("midway", "resume"), [(True, True), (True, "rerun"), (False, True)])
@with_chat
async def test_prompt_identifies_the_turn_of_an_item_in_a_variable(chat, way, stop, midway, resume):
    expected = UNPROVEN if resume is True else COMMITTED
    assert await run_loop(chat, way, stop, resume=resume, midway=midway) == (expected, "abc")


@pytest.mark.slow
@pytest.mark.parametrize(("child", "stop"), [("nested", "after a"), ("with approver", "pause"), ("stage", "pause")])
@pytest.mark.parametrize("midway", [True, False])
@with_chat
async def test_input_identifies_the_turn_of_any_sub_agent(chat, child, stop, midway):
    expected = COMMITTED if midway and child == "stage" else UNPROVEN
    assert await run_loop(chat, "state", stop, child, midway=midway) == (expected, "abc")


@pytest.mark.parametrize("resume", FORMS)
@with_chat
async def test_stage_with_new_input_runs_only_if_its_earlier_turns_are_kept(chat, resume):
    (status, reason), done = await run_loop(chat, "state", "after a", "stage", resume=resume)
    assert (status, done) == (("committed", "abc") if resume == "rerun" else ("compensated", "aundo a"))
    assert resume == "rerun" or "gave worker other input" in reason


@with_chat
async def test_repeated_text_does_not_hide_a_call_that_follows_an_answer(chat):
    worker = agent("worker", ("confirm", {"name": "first"}), "second")
    hooks["second"] = chat.kill
    await chat.start(chat.sequence(ForEach(name="buyer", way="text", current=[], sub_agents=[worker])), True)
    await chat.answer(0)
    assert await chat.resume() == UNPROVEN  # The parent misses the first result.
    assert effects == ["first", "second"]
