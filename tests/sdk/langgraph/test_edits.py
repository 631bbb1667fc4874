"""An edit at a pause loses no value and no question, and passes no breakpoint that a call has not returned."""

from typing import Annotated

import pytest
from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from langchain_core.tools import tool
from langgraph.channels import DeltaChannel
from langgraph.graph import END, START, StateGraph
from langgraph.prebuilt import InjectedState, ToolNode
from langgraph.types import Command, Send
from pydantic import BaseModel

from amends.langgraph import GraphRunError
from tests.sdk.langgraph.graphs import chain
from tests.sdk.langgraph.nodes import YES, State, asks, asks_twice, buy, buys

pytestmark = pytest.mark.slow


class Order(State, total=False):
    item: str


class Logged(State, total=False):
    log: Annotated[list, DeltaChannel(max)]


class Typed(BaseModel):
    item: str


async def orders(state):
    await buy(state["item"])


async def refuses(shop, graph, given, reason):
    with pytest.raises(GraphRunError, match=reason):
        await shop.run(graph, given)


async def test_goto_does_not_drop_a_question_or_pass_a_breakpoint(shop):
    builder = StateGraph(State).add_sequence([asks, ("pay", buys("tea"))])
    builder.add_conditional_edges(START, lambda _: Send("asks", {}))
    await shop.start(graph := builder.compile(shop.saver, interrupt_before=["pay"]))
    for command in (Command(goto=Send("pay", {})), Command(resume=True, goto="pay"), Command(goto=END)):
        await refuses(shop, graph, command, "a goto would not replace")
    assert [(await shop.run(graph, given)).status for given in (YES, None)] == ["paused", "committed"]
    assert shop.log == ["tea"]


@pytest.mark.parametrize("nested", [False, True])
async def test_none_returns_the_breakpoint_to_which_an_edit_has_led(shop, nested):
    async def pays(state):
        await buy("tea")
        await asks(state)

    graph = shop.chain(lambda _: None, lambda _: None, pays, subgraph=nested, interrupt_before=["n1", "n2"])
    await shop.start(graph := shop.chain(graph) if nested else graph)
    state = await graph.aget_state(shop.config, subgraphs=True)
    await graph.aupdate_state(state.tasks[0].state.config if nested else shop.config, {"notes": []}, as_node="n1")
    await refuses(shop, graph, Command(update={"notes": ["tip"]}), "may have stopped at a breakpoint")

    for log in ([], ["tea"]):
        assert (await shop.run(graph, None)).status == "paused"
        assert shop.log == log
    assert (await shop.run(graph, YES)).status == "committed"


@pytest.mark.parametrize(("state", "reason"), [(State, "no node pya"), (Logged, "no node to run")])
async def test_edit_with_a_goto_to_an_unknown_node_does_not_end_the_graph(shop, state, reason):
    builder = StateGraph(state).add_node(asks).add_node("pay", buys("tea")).add_edge(START, "asks")
    await shop.start(graph := builder.compile(shop.saver))
    await graph.aupdate_state(shop.config, Command(goto="pya"), as_node="asks")
    await refuses(shop, graph, None, reason)
    await graph.aupdate_state(shop.config, Command(goto="pay"), as_node="asks")
    assert (await shop.run(graph, None)).status == "committed"
    assert shop.log == ["tea"]


async def test_update_that_would_be_lost_or_break_the_thread_is_refused(shop):
    await shop.run(graph := chain(Order, asks_twice, orders, saver=shop.saver), {"item": "tea"})
    await refuses(shop, graph, Command(resume=True, update={"itme": "cup"}), "no key itme")
    await refuses(shop, graph, Command(resume=True, update={"notes": "no list"}), "does not fit")
    (first,) = (await shop.run(graph, None)).interrupts
    await shop.run(graph, Command(resume=True, update={"item": "cup"}))
    await refuses(shop, graph, Command(resume={first.id: True}, update={"item": "pot"}), "its update is new")
    await refuses(shop, graph, Command(resume=True, update={"item": "pot"}), "already set")
    assert (await shop.run(graph, YES)).status == "committed"
    assert shop.log == ["cup"]


async def test_update_is_refused_if_it_fails_the_schema_or_a_finished_node_would_overwrite_it(shop):
    builder = StateGraph(Typed).add_node(asks).add_node("plan", lambda state: {"item": "pot"} if state.item else None)
    graph = builder.add_edge(START, "asks").add_edge(START, "plan").compile(shop.saver)
    for saga_id, item, update in (("s", "", 1), ("t", "tea", "cup")):
        await shop.run(graph, {"item": item}, saga_id=saga_id)
        with pytest.raises(GraphRunError, match="does not fit"):
            await shop.run(graph, Command(resume=True, update={"item": update}), saga_id=saga_id)
        assert (await shop.run(graph, YES, saga_id=saga_id)).status == "committed"


async def test_update_state_does_not_drop_the_update_of_a_command(shop):
    await shop.run(graph := chain(Order, lambda _: None, asks, orders, saver=shop.saver), {"item": "tea"})
    message = {"role": "user", "content": "a cup"}
    await shop.run(graph, Command(update={"item": "cup", "messages": [message]}))
    await graph.aupdate_state(shop.config, {"messages": ["other"]})
    await refuses(shop, graph, None, "dropped the update of item, messages")
    await graph.aupdate_state(shop.config, {"item": "pot", "messages": [message]})
    await shop.run(graph, None)
    assert (await shop.run(graph, YES)).status == "committed"
    assert shop.log == ["pot"]


@pytest.mark.parametrize("how", ["edge", "goto", "question", "end"])
async def test_edit_at_a_breakpoint_lets_the_conditional_edge_choose_again(shop, how):
    builder = StateGraph(Order).add_node("plan", lambda _: Command(goto="asks") if how == "goto" else None)
    builder.add_node(asks).add_node(orders).add_edge(START, "plan")
    builder.add_conditional_edges("plan", lambda state: "orders" if state["item"] == "tea" else Send("asks", {}))
    graph = builder.compile(shop.saver, interrupt_after=["plan"] * (how != "question"))
    await shop.run(graph, {"item": "car"})
    await graph.aupdate_state(shop.config, *((None, END) if how == "end" else ({"item": "tea"},)))
    if how == "edge":
        assert (await shop.run(graph, None)).status == "committed"
        assert shop.log == ["tea"]
    else:
        await refuses(shop, graph, None, "waiting for asks")


@pytest.mark.parametrize("static", [False, True])
async def test_edit_stands_in_for_all_tasks_of_a_node_unless_they_have_asked(shop, static):
    builder = StateGraph(State).add_node(asks).add_conditional_edges(START, lambda _: [Send("asks", {})] * 2)
    await shop.start(graph := builder.compile(shop.saver, interrupt_before=["asks"] * static))
    await graph.aupdate_state(shop.config, {"notes": ["skipped"]}, as_node="asks")
    if static:
        assert (await shop.run(graph, None)).status == "committed"
    else:
        await refuses(shop, graph, None, "waiting for asks")


@pytest.mark.parametrize("name", ["pay", "pay_from_state"])
async def test_answer_to_a_tool_may_have_an_update_that_the_tool_does_not_depend_on(shop, name):
    @tool
    async def pay(item: str):
        """Pay for an approved item."""
        await asks({})
        await buy(item)

    @tool
    async def pay_from_state(item: Annotated[str, InjectedState("item")]):
        """Pay for the item in the state."""
        await pay.ainvoke(item)

    def route(state):  # as in `create_react_agent`
        return Send("tools", {"__type": "tool_call_with_context", "tool_call": message.tool_calls[0], "state": state})

    message = AIMessage("", id="m", tool_calls=[{"name": name, "args": {"item": "tea"}, "id": "1"}])
    builder = StateGraph(Order).add_node("tools", ToolNode([pay, pay_from_state])).add_conditional_edges(START, route)

    await shop.run(graph := builder.compile(shop.saver), {"messages": [message], "item": "tea"})
    edited = AIMessage("", id="m", tool_calls=[{"name": name, "args": {"item": "cup"}, "id": "1"}])
    for change in (edited, ToolMessage("declined", tool_call_id="1")):
        await refuses(shop, graph, Command(resume=True, update={"messages": [change]}), "from a Send")
    answer = Command(resume=True, update={"item": "cup", "messages": [HumanMessage("approved")]})
    if name == "pay":
        assert (await shop.run(graph, answer)).status == "committed"
        assert shop.log == ["tea"]
    else:
        await refuses(shop, graph, answer, "from a Send")
