"""A custom agent that runs a worker for each item, and the ways in which the worker learns its item."""

import asyncio

from google.adk.agents import BaseAgent, LlmAgent, SequentialAgent
from google.adk.events import Event, EventActions
from google.adk.plugins.base_plugin import BasePlugin

from amends.adk import saga_stage, saga_tool
from tests.sdk.adk.chat import Job, hooks, work
from tests.sdk.adk.custom_agents import Coded, buy
from tests.sdk.adk.models import Reader, Worker


def hiding(chat, where, current):
    """Return a worker that gets its item from a variable, in the place that `where` names."""

    def reader(name="worker", tools=(), chooses=None, **options):
        model = Reader(first=tools[0].__name__ if tools else "", chooses=chooses)
        return LlmAgent(name=name, model=model, tools=[*tools, saga_tool(work, repeatable=True)], **options)

    def get_item():
        return {"item": current[-1]}

    async def buy_item(callback_context=None):
        await buy(current[-1])

    async def buy_current():
        await buy_item()

    async def code(state):
        await buy_item()
        yield {"bought": True}

    def instruct(callback_context, llm_request):
        assert "work" in llm_request.tools_dict  # It needs the real request.
        llm_request.append_instructions([f"Buy {current[-1]}."])

    class Instructing(BasePlugin):
        async def before_model_callback(self, *, callback_context, llm_request):
            if callback_context.agent_name == "worker":
                instruct(callback_context, llm_request)

    chat.plugins += [Instructing("item")] * (where == "plugin")
    return {
        "tool result": lambda: reader(tools=[get_item]),
        "tool step": lambda: reader(tools=[buy_current]),
        "plugin": reader,
        "callback step": lambda: reader(before_agent_callback=buy_item),
        "strict callback": lambda: reader(before_model_callback=instruct),
        "nested prompt": lambda: SequentialAgent(
            name="worker", sub_agents=[reader("inner", instruction=lambda context: f"Buy {current[-1]}.")]
        ),
        "nested step": lambda: SequentialAgent(name="worker", sub_agents=[Coded(name="inner", code=code)]),
        "stage": lambda: saga_stage(work, request=lambda state: Job(current[-1]), name="worker"),
        "model": lambda: reader(chooses=lambda: current[-1]),
    }[where]()


async def may_crash(item):
    if kill := hooks.pop(f"crash {item}", None):
        kill()
        await asyncio.Event().wait()


def looping(child, current, *, gives="item", midway=False, orders=("abc",), forwards=lambda event: True, extra=dict):
    """Return an agent that runs `child` for each item. It writes the item, its position or nothing to the state."""
    done = set()
    starts = list(orders)

    class Loop(BaseAgent):
        async def _run_async_impl(self, ctx):
            items = starts.pop(0) if len(starts) > 1 else starts[0]
            for position, item in enumerate([each for each in items if not (midway and each in done)]):
                current.append(item)
                if gives:
                    actions = EventActions(state_delta={gives: item if gives == "item" else position, **extra()})
                    yield Event(author=self.name, invocation_id=ctx.invocation_id, actions=actions)
                async for event in child.run_async(ctx):
                    if forwards(event):
                        yield event
                    if event.long_running_tool_ids:
                        return
                done.add(item)
                await may_crash(item)

    return Loop(name="buyer", sub_agents=[child])


async def finish(chat, root, crash="", resumable=True):
    """Start the app, and resume it after a crash or a question."""
    hooks[f"crash {crash}"] = chat.kill
    outcome = await chat.start(root, resumable)
    for _ in range(6):
        if chat.process.dead:
            outcome = await chat.resume()
        elif chat.events[-1].long_running_tool_ids or outcome[0] == "running":
            outcome = await chat.answer(-1)
    return outcome


def stage(current, **options):
    return saga_stage(work, request=lambda state: Job(state.get("item") or current[-1]), **options)


def worker(current, way):
    """Return an agent that gets its item from a variable."""
    if way == "stage":
        return stage(current)

    def instruct(callback_context, llm_request):
        llm_request.append_instructions([f"Buy {current[-1]}."])

    function = {"instruction": lambda context: f"Buy {current[-1]}."}
    options = function if way == "function" else {"before_model_callback": instruct}
    return LlmAgent(name="worker", model=Reader(), tools=[saga_tool(work)], **options)


def filling(value):
    """Return an agent whose model writes equal arguments in each turn, and whose callback replaces them."""
    model = Worker(calls=[], current=["the item"])

    def fill(tool, args, tool_context):
        args["name"] = value(tool_context.state)

    return LlmAgent(name="worker", model=model, tools=[saga_tool(work)], before_tool_callback=fill)
