"""A restarted node above a sequence repeats no order, and a node that runs for the next order drops none."""

import asyncio
from contextlib import suppress

import pytest
from google.adk.agents import LlmAgent, ParallelAgent, SequentialAgent
from google.adk.tools import AgentTool
from google.adk.workflow import RetryConfig, Workflow, node
from pydantic import BaseModel

from amends import AmendsError
from amends.adk import saga_stage
from tests.sdk.adk.chat import Job, Model, agent, effects, with_chat, work
from tests.sdk.adk.outcomes import COMMITTED

RETRY = RetryConfig(exceptions=[ConnectionError])


class Request(BaseModel):
    request: str


class Forgetful(Model):
    """Calls its only tool unless it has just got a result. With `errors`, it then fails."""

    errors: list = []  # noqa: RUF012 - Pydantic copies it

    async def generate_content_async(self, llm_request, stream=False):
        has_result = llm_request.contents[-1].parts[0].function_response
        if has_result and self.errors:
            raise self.errors.pop()
        self.calls = (
            [] if has_result else [(min(llm_request.tools_dict.keys() - {"transfer_to_agent"}), {"request": "go"})]
        )
        async for response in super().generate_content_async(llm_request):
            yield response


def clerk(name="clerk", errors=(), **options):
    return LlmAgent(name=name, model=Forgetful(calls=[], errors=list(errors)), mode="single_turn", **options)


def placing(child):
    async def place(request: str, tool_context):
        await asyncio.sleep(len(request))
        tool_context.state["item"] = request
        await tool_context.run_node(child, request)

    return place


def running(child):
    async def run(request: str, tool_context):
        await tool_context.run_node(child)

    return run


def order_of(chat):
    return chat.sequence(saga_stage(work, request=lambda state: Job(state.get("item", "go"))))


def flow(*nodes, name="flow", **options):
    return Workflow(name=name, edges=[("START", *nodes)], **options)


def done():
    return "done"


WAYS = {
    "tool": lambda order: {"tools": [placing(order)]},
    "workflow": lambda order: {"tools": [flow(order, done, name="buy", description="Buy.", input_schema=Request)]},
    "sub_agent": lambda order: {"sub_agents": [clerk("buyer", tools=[AgentTool(order)])]},
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("is_crash", [False, True])
@with_chat
async def test_restarted_agent_node_orders_once(chat, way, is_crash):
    errors = [] if is_crash else [ConnectionError()]
    root = flow(clerk(errors=errors, retry_config=RETRY, **WAYS[way](order_of(chat))))

    with suppress(AmendsError):
        await chat.start(
            root, True, kill=lambda each: is_crash and each.author == "clerk" and each.get_function_responses()
        )
        assert await chat.resume() == COMMITTED

    calls = [each for each in chat.events if each.author == "clerk" and each.get_function_calls()]
    is_refused = any("has forgotten saga" in (each.error_message or "") for each in chat.events)
    assert effects == ["go"]
    assert len(calls) == 2
    assert is_refused == (way == "workflow")


CHILDREN = {
    "sequential": lambda order: SequentialAgent(name="group", sub_agents=[order]),
    "parallel": lambda order: ParallelAgent(name="group", sub_agents=[order]),
    "tool": lambda order: clerk(tools=[running(order)]),
    "agent_tool": lambda order: clerk(tools=[AgentTool(order)]),
}


@pytest.mark.parametrize("kind", CHILDREN)
@with_chat
async def test_function_node_orders_each_item_once_and_its_retry_is_refused(chat, kind):
    child = CHILDREN[kind](order_of(chat))

    @node(rerun_on_resume=True, retry_config=RETRY)
    async def shop(ctx):
        for item in ("tea", "cup"):
            ctx.state["item"] = item
            await ctx.run_node(child, item)
        raise ConnectionError

    with pytest.raises(AmendsError, match="committed"):
        await chat.start(flow(shop), True)
    assert effects == ["tea", "cup"]


@pytest.mark.parametrize("together", [False, True])
@with_chat
async def test_tool_that_runs_an_agent_for_each_order_is_no_restart(chat, together):
    calls = [("place", {"request": each}) for each in ("tea", "teapot")]
    tool = placing(clerk(tools=[AgentTool(order_of(chat))]))
    root = agent("root", *([calls] if together else calls), tool=tool)
    assert await chat.start(root, True) == COMMITTED
    assert effects == ["tea", "teapot"]
