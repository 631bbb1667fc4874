"""A loop's next item can equal a finished one. Its saga is unproven without `resume="rerun"`, and exact with it."""

import pytest
from google.adk.agents import BaseAgent, LlmAgent
from google.adk.events import Event, EventActions
from google.adk.tools import AgentTool

from amends.adk import current_saga, saga_stage, saga_tool
from tests.sdk.adk.chat import Job, agent, effects, hooks, with_chat, work
from tests.sdk.adk.custom_agents import Coded
from tests.sdk.adk.loops import finish, may_crash
from tests.sdk.adk.models import Reader
from tests.sdk.adk.outcomes import COMMITTED, UNPROVEN, is_refused
from tests.sdk.adk.stages import pause

pytestmark = pytest.mark.slow


def keep_work(position):
    if position == "keep":
        current_saga().keep("work")


def buyer(kind, items, position, *, asks=False, drops_events=False):
    """Return a loop whose `position` is "nowhere", in its "agent_state", in a "database", or there with a "keep"."""
    database = {"done": 0}

    class Buyer(BaseAgent):
        def event(self, ctx, **actions):
            return Event(author=self.name, invocation_id=ctx.invocation_id, actions=EventActions(**actions))

        async def _run_async_impl(self, ctx):
            saved = {"agent_state": ctx.agent_states.get(self.name, {}), "nowhere": {}}.get(position, database)
            keep_work(position)
            for number in range(saved.get("done", 0), len(items)):
                yield self.event(ctx, state_delta={"item": items[number]})
                async for event in self.sub_agents[0].run_async(ctx):
                    if not drops_events:
                        yield event
                database["done"] = number + 1
                await may_crash(f"turn {number}")
                if position == "agent_state":
                    yield self.event(ctx, agent_state=dict(database))
                await may_crash(f"state {number}")
                if asks and number == len(effects) - 1 == 0:
                    async for event in self.sub_agents[1].run_async(ctx):
                        yield event
                        if event.long_running_tool_ids:
                            return

    tool = saga_tool(work, repeatable=True)
    child = saga_stage(work, request=lambda state: Job(state["item"]))
    child = child if kind == "stage" else LlmAgent(name="work", model=Reader(), instruction="Buy {item}.", tools=[tool])
    return Buyer(name="buyer", sub_agents=[child, pause()])


@pytest.mark.parametrize("kind", ["stage", "tool"])
@pytest.mark.parametrize(("items", "crash"), [("aa", "turn 0"), ("abb", "turn 1"), ("abab", "turn 1")])
@pytest.mark.parametrize("position", ["database", "keep"])
@with_chat
async def test_undeclared_loop_with_an_equal_item_is_unproven(chat, caplog, kind, items, crash, position):
    resume = "rerun" if position == "keep" else True
    assert await finish(chat, chat.sequence(buyer(kind, items, position), resume=resume), crash) == UNPROVEN
    assert 'resume="rerun"' in caplog.text


@pytest.mark.parametrize("place", ["pause", "dropped events", "agent tool", "after_commit"])
@with_chat
async def test_equal_item_is_reported_in_each_place(chat, place):
    loop = buyer("stage", "aa", "database", asks=place == "pause", drops_events=place == "dropped events")
    if place == "agent tool":
        loop = agent("outer", ("buyer", {"request": "go"}), tool=AgentTool(loop))
    root = chat.sequence(agent("only"), after_commit=[loop]) if place == "after_commit" else chat.sequence(loop)
    if place == "pause":
        await chat.start(root, True)
    outcome = await (chat.answer(0) if place == "pause" else finish(chat, root, "turn 0"))
    assert effects == ["a"]
    assert "may be due" in chat.state["saga_after_error"] if place == "after_commit" else outcome == UNPROVEN


@pytest.mark.parametrize("kind", ["stage", "tool"])
@pytest.mark.parametrize("position", ["nowhere", "agent_state"])
@pytest.mark.parametrize(("items", "crash"), [("aa", "turn 0"), ("aa", "state 0"), ("abab", "turn 2"), ("abb", "b")])
@with_chat
async def test_declared_loop_has_each_effect_once(chat, kind, position, items, crash):
    hooks[crash] = chat.kill
    outcome = await finish(chat, chat.sequence(buyer(kind, items, position), resume="rerun"), crash)
    assert outcome == COMMITTED
    assert effects == [*items]


@with_chat
async def test_next_item_that_continues_a_paused_turn_is_unproven(chat):
    queue = [*"ab"]

    async def code(state):
        yield {"item": queue.pop(0)}
        yield "worker"

    tools = [saga_tool(work, require_confirmation=True)]
    worker = LlmAgent(name="worker", model=Reader(), instruction="Buy {item}.", tools=tools)
    outcome = await finish(chat, chat.sequence(Coded(name="buyer", code=code, sub_agents=[worker])))
    assert outcome == UNPROVEN
    assert effects == ["a"]


@with_chat
async def test_model_may_not_choose_again_before_an_unfinished_sub_agent(chat):
    choices = iter(["tea", "cup"])

    async def code(state):
        yield "worker"
        yield "asking"

    worker = LlmAgent(name="worker", model=Reader(chooses=lambda: next(choices)), tools=[saga_tool(work)])
    assert is_refused(await finish(chat, chat.sequence(Coded(name="buyer", code=code, sub_agents=[worker, pause()]))))
