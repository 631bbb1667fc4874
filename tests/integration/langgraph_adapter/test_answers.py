"""An answer reaches the question that it was given for, and no other."""

import asyncio

import pytest
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.func import task
from langgraph.graph import START, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, interrupt

from tests.integration.langgraph_adapter.nodes import State, asks, buy, buys
from tests.integration.langgraph_adapter.test_threads import YES

pytestmark = pytest.mark.slow


def questions(run):
    return [each.value for each in run.interrupts]


def asks_twice(state):
    interrupt("first")
    interrupt("second")


@pytest.mark.parametrize("nested", [False, True])
async def test_answer_to_a_skipped_question_does_not_approve_the_next(shop, nested):
    undecided = [True]
    graph = shop.chain(lambda _: interrupt("wrap?") if undecided and undecided.pop() else None, asks, subgraph=nested)
    await shop.start(graph := shop.chain(graph) if nested else graph)
    assert questions(await shop.run(graph, YES)) == ["approve?"]


@pytest.mark.parametrize("nested", [False, True])
async def test_refusal_that_a_restarted_node_does_not_ask_for_rolls_back(shop, nested):
    undecided = [True]

    async def asks_once(state):
        if undecided and undecided.pop():
            await (shop.chain(asks, subgraph=True).ainvoke(state) if nested else asks(state))

    await shop.start(graph := shop.chain(asks_once, buys("tea")))
    run = await shop.run(graph, Command(resume=False))
    assert (run.status, "n0 restarted and did not ask again" in str(run.error), shop.log) == ("compensated", True, [])


@pytest.mark.parametrize("first", ["tea", "car"])
async def test_tool_call_does_not_get_the_answer_of_another(shop, first):
    leader, asked = "tea", asyncio.Event()

    @tool
    async def pay(item: str):
        """Pay for an approved item."""
        if item != leader:
            await asked.wait()
        asked.set()
        if interrupt(item):
            await buy(item)

    calls = [{"name": "pay", "args": {"item": item}, "id": item} for item in ("tea", "car")]
    graph = shop.chain(ToolNode([pay]))
    (question,) = (await shop.run(graph, {"messages": [AIMessage("", tool_calls=calls)]})).interrupts
    leader, asked = first, asyncio.Event()
    run = await shop.run(graph, Command(resume={question.id: True}))
    assert (question.value, "car" in shop.log) == ("tea", False)
    assert questions(run) == ["car"] if first == "tea" else "another call's question" in str(run.error)


@pytest.mark.parametrize(("second", "log"), [("tea", ["tea"]), ("car", [])])
async def test_restarted_tool_call_keeps_its_answer_unless_its_arguments_change(shop, second, log):
    calls = enumerate(["tea", second], 1)

    @tool
    async def pay(item: str):
        """Pay for an approved item."""
        await asks({})
        await buy(item)

    async def agent(state):
        number, item = next(calls)
        await pay.ainvoke({"type": "tool_call", "name": "pay", "args": {"item": item}, "id": str(number)})

    await shop.start(graph := shop.chain(agent))
    assert ((await shop.run(graph, YES)).status, shop.log) == ("committed" if log else "compensated", log)


async def test_subgraph_that_a_node_invokes_twice_needs_two_answers(shop):
    async def twice(state):
        for _ in range(2):
            await shop.chain(asks, subgraph=True).ainvoke(state)

    await shop.start(graph := shop.chain(twice))
    assert [(await shop.run(graph, YES)).status for _ in range(2)] == ["paused", "committed"]


@pytest.mark.parametrize("checkpointer", [None, True])
async def test_plain_answer_that_a_node_gives_its_subgraph_is_not_reused(shop, checkpointer):
    inputs, subgraphs = iter([{}, YES, {}]), [shop.chain(asks_twice, checkpointer=checkpointer)]

    async def resumes(state):
        await subgraphs[0].ainvoke(next(inputs))

    await shop.start(graph := shop.chain(resumes, buys("tea")))
    assert questions(await shop.run(graph, None)) == ["second"]
    run = await shop.run(graph, None)
    assert (run.status, "would reuse" in str(run.error), shop.log) == ("compensated", True, [])


@pytest.mark.parametrize("nested", [False, True])
async def test_error_handler_asks_and_continues(shop, nested):
    def handler(state):
        asks_twice(state)
        return Command(goto="cup")

    builder = StateGraph(State).add_node("tea", buys("tea", "sold-out"), error_handler=handler)
    graph = builder.add_node("cup", buys("cup")).add_edge(START, "tea").compile(None if nested else shop.saver)
    assert questions(await shop.start(graph := shop.chain(graph) if nested else graph)) == ["first"]
    assert questions(await shop.run(graph, YES)) == ["second"]
    assert ((await shop.run(graph, YES)).status, shop.names("s")) == ("committed", ["cup"])


async def test_question_of_a_nested_task_is_listed_once(shop):
    async def middle(state):
        await task(asks)(state)

    async def outer(state):
        await task(middle)(state)

    graph = shop.chain(shop.chain(outer, subgraph=True))
    assert questions(await shop.start(graph)) == ["approve?"]
    assert (await shop.run(graph, YES)).status == "committed"
