"""The next saga on a thread keeps what the caller wrote, and does not build on undone work (S3, S4)."""

import asyncio
import operator
from typing import Annotated, TypedDict
from unittest.mock import patch

import pytest
from langchain_core.messages import AIMessage, ToolMessage
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint
from langgraph.graph import END, START, StateGraph
from langgraph.graph.message import add_messages
from langgraph.types import Command, Send

from amends.langgraph import current_saga
from amends.langgraph._resumes import invocation
from tests.sdk.langgraph.nodes import asks, buy, buys, fails
from tests.support.client.orders import Item, take

pytestmark = pytest.mark.slow


def extend(notes, updates):
    return [*notes, *(note for update in updates for note in update)]


class Order(TypedDict, total=False):
    item: str
    city: str
    paid: bool
    cart: Annotated[dict, operator.or_]
    messages: Annotated[list, add_messages]
    notes: Annotated[list, operator.add]
    history: Annotated[list, DeltaChannel(extend)]


async def pays(state):
    if not state.get("paid"):
        await buy("charge")
    return {"paid": True, "notes": ["paid"]}


async def ships(state):
    await buy("ship", state["item"])


def checkout(checkpointer, *nodes, **options):
    builder = StateGraph(Order).add_sequence([(f"n{number}", node) for number, node in enumerate(nodes)])
    return builder.add_edge(START, "n0").compile(checkpointer, **options)


@pytest.mark.parametrize("ending", ["error", "pivot", "abort", "forgotten"])
async def test_saga_after_a_refund_charges_again(shop, ending):
    graph = checkout(shop.saver, pays, ships)
    given = {"item": "tea" if ending in ("pivot", "abort") else "sold-out"}
    options = {"pivot": {"pivot": lambda _: take(Item("sold-out"))}, "abort": {"interrupt_before": ["n1"]}}

    await shop.run(graph, given, **options.get(ending, {}))
    async with shop.client.attach("s") as saga:
        await saga.abort()
    failed = await graph.aget_state(shop.config)
    get = shop.client.get
    with patch.object(shop.client, "get", lambda saga_id: get("unknown" if ending == "forgotten" else saga_id)):
        run = await shop.run(graph, {"item": "cup"}, saga_id="t")

    assert run.status == "committed"
    assert run.values["notes"] == ["paid"]
    assert shop.names("t") == ["charge", "cup"]

    late = await shop.run(graph, given)
    assert late.status == "compensated"
    assert late.values == failed.values
    assert late.values["paid"] is True
    assert failed.values in [each.values async for each in graph.aget_state_history(shop.config)]


@pytest.mark.parametrize("saver", ["sqlite", "memory"])
@pytest.mark.parametrize("restores", [True, False], ids=["current", "stored_without_forks"])
async def test_saga_after_two_rollbacks_has_their_inputs_and_none_of_their_work(shop, monkeypatch, saver, restores):
    async def works(state):
        await buy("charge")
        return {key: ["work"] for key in ("notes", "history", "messages")}

    graph = checkout(shop.saver if saver == "sqlite" else InMemorySaver(), works, ships)
    for item, name in [("tea", "a"), ("sold-out", "b"), ("sold-out", "c"), ("cup", "d")]:
        given = {"item": item, "notes": [name], "history": [name], "messages": [name]}
        with monkeypatch.context() as patches:
            if name == "c" and not restores:
                patches.setattr(invocation, "restore", lambda *_: asyncio.sleep(0))
            run = await shop.run(graph, given | ({} if name == "d" else {"city": name}), saga_id=name)

    kept = ["a", "work", "b", *(["c"] if restores else []), "d", "work"]
    assert run.status == "committed"
    assert run.values["city"] == "c"
    assert run.values["notes"] == run.values["history"] == [each.content for each in run.values["messages"]] == kept


@pytest.mark.parametrize("saver", ["sqlite", "memory"])
async def test_corrected_order_does_not_get_the_cart_of_an_older_one(shop, saver):
    async def bills(state):
        await buy("charge", f"{state['item']}-{state['cart']['size']}")

    async def delivers(state):
        await buy("ship", state["city"])

    graph = checkout(shop.saver if saver == "sqlite" else InMemorySaver(), bills, delivers)
    await shop.run(graph, {"item": "piano", "cart": {"size": "grand"}, "city": "oslo"}, saga_id="a")
    await shop.run(graph, {"item": "tea", "cart": {"size": "small"}, "city": "sold-out"}, saga_id="b")
    await shop.run(graph, {}, saga_id="c")
    run = await shop.run(graph, {"city": "bergen"}, saga_id="d")
    assert run.status == "committed"
    assert shop.names("d") == ["bergen", "tea-small"]


@pytest.mark.parametrize("step", ["none", "read_only", "rejected", "forgotten"])
async def test_saga_that_undid_nothing_leaves_the_conversation(shop, step):
    async def replies(state):
        return {"messages": [("ai", "Which city?")], "city": "unknown"}

    async def looks(state):
        if step in ("read_only", "rejected"):
            item = Item("sold-out" if step == "rejected" else "tea")
            await current_saga().call("look", take(item), read_only=step == "read_only")

    first = await shop.run(checkout(shop.saver, replies, looks), {"messages": ["Tea."]}, required_steps=["charge"])
    get = shop.client.get
    with patch.object(shop.client, "get", lambda saga_id: get("unknown" if step == "forgotten" else saga_id)):
        run = await shop.run(checkout(shop.saver, pays), {"messages": ["Oslo."]}, saga_id="t")
    assert first.status == "compensated"
    assert run.status == "committed"
    assert run.values["city"] == "unknown"
    assert [each.content for each in run.values["messages"]] == ["Tea.", "Which city?", "Oslo."]


@pytest.mark.parametrize("saver", ["sqlite", "memory"])
async def test_saga_that_undid_nothing_leaves_no_join_waiting(shop, saver):
    builder = StateGraph(Order).add_node("left", lambda _: {"notes": ["left"]}).add_node("right", lambda _: None)
    builder.add_node(pays).add_edge(["left", "right"], "pays").add_conditional_edges(START, lambda state: state["item"])
    graph = builder.compile(shop.saver if saver == "sqlite" else InMemorySaver())
    await shop.run(graph, {"item": "left"}, required_steps=["charge"])
    run = await shop.run(graph, {"item": "right"}, saga_id="t")
    assert run.values["notes"] == ["left"]
    assert shop.names("t") == []


@pytest.mark.parametrize("branch", ["node", "send"])
@pytest.mark.parametrize("as_node", [END, START], ids=["end", "start"])
async def test_edit_does_not_keep_the_work_of_a_parallel_branch(shop, branch, as_node):
    builder = StateGraph(Order).add_node(pays).add_node(asks)
    builder.add_conditional_edges(START, lambda _: [Send(n, {}) if branch == "send" else n for n in ("pays", "asks")])
    graph = builder.compile(shop.saver)
    await shop.run(graph, {"city": "Rome"})
    async with shop.client.attach("s") as saga:
        await saga.abort()
    await graph.aupdate_state(shop.config, None if as_node == END else {"city": "Oslo"}, as_node=as_node)
    run = await shop.run(checkout(shop.saver, pays), {}, saga_id="t")
    assert run.values["city"] == ("Rome" if as_node == END else "Oslo")
    assert shop.names("t") == ["charge"]


async def test_entrypoint_does_not_get_the_result_of_a_refunded_run(shop):
    @entrypoint(shop.saver)
    async def order(item, *, previous):
        await buy(item)
        return [*(previous or ()), item]

    await shop.run(order, "pot", saga_id="a")
    await shop.run(order, "tea", saga_id="b", required_steps=["ship"])
    assert (await shop.run(order, "cup", saga_id="c")).values == ["pot", "cup"]


async def test_pruned_thread_keeps_none_of_the_undone_work(shop):
    graph = checkout(saver := InMemorySaver(), pays, ships)
    await shop.run(graph, {"item": "sold-out"})
    [stored] = [each[""] for each in saver.storage.values()]
    for checkpoint_id in sorted(stored)[:-1]:
        del stored[checkpoint_id]
    await shop.run(graph, {"item": "cup"}, saga_id="t")
    assert shop.names("t") == ["charge", "cup"]


@pytest.mark.parametrize("saver", ["sqlite", "memory"])
@pytest.mark.parametrize("turn", ["node", "subgraph", "exit_durability"])
async def test_turn_outside_run_graph_stays_without_the_undone_work(shop, saver, turn):
    saver = shop.saver if saver == "sqlite" else InMemorySaver()

    def marks(state):
        return {"cart": {"paid": True}, "messages": ["paid"], "city": "Oslo"}

    def talks(state):
        return {"cart": {"gift": True}, "messages": ["hello"]}

    await shop.run(checkout(saver, pays, marks, fails), {"cart": {"size": "small"}, "messages": ["tea"]})
    chat = checkout(saver, checkout(None, talks) if turn == "subgraph" else talks)
    await chat.ainvoke({"messages": ["hi"]}, shop.config, durability="exit" if turn == "exit_durability" else None)
    await chat.ainvoke({"city": "Oslo"}, shop.config)
    run = await shop.run(checkout(saver, pays, ships), {"item": "cup"}, saga_id="t")

    assert run.status == "committed"
    assert shop.names("t") == ["charge", "cup"]
    assert run.values["cart"] == {"size": "small", "gift": True}
    assert run.values["city"] == "Oslo"
    assert [each.content for each in run.values["messages"]] == ["tea", "hi", "hello", "hello"]


@pytest.mark.parametrize("layout", ["node", "subgraph", "subgraph_with_state"])
async def test_corrected_order_keeps_what_a_node_wrote_before_the_first_undone_step(shop, layout):
    async def picks(state):
        await current_saga().call("look", take(Item("look")), read_only=True)
        wish = state["messages"][-1].content
        return {} if wish == "again" else {"item": wish, "paid": False}

    async def delivers(state):
        await buy("ship", state["item"] if state["city"] == "oslo" else "sold-out")

    first = picks if layout == "node" else checkout(layout == "subgraph_with_state" or None, picks)
    graph = checkout(shop.saver, first, pays, delivers)
    for name, wish, city in [("a", "piano", "oslo"), ("b", "tea", "x"), ("c", "again", "y"), ("d", "again", "oslo")]:
        run = await shop.run(graph, {"messages": [wish], "city": city}, saga_id=name)
    assert run.status == "committed"
    assert shop.names("d") == ["charge", "look", "tea"]


@pytest.mark.parametrize("item", ["tea", "sold-out"], ids=["undone", "rejected"])
async def test_next_saga_has_no_tool_call_without_a_result(shop, item):
    def calls(name):
        return lambda _: {"messages": [AIMessage(name, tool_calls=[{"name": name, "args": {}, "id": name}])]}

    def picks(state):
        return {"messages": [ToolMessage("picked", tool_call_id="pick")], "item": "cup"}

    graph = checkout(shop.saver, calls("pick"), picks, calls("pay"), lambda _: None, buys("charge", item), fails)
    await shop.run(graph, {"messages": ["A cup."]})
    run = await shop.run(checkout(shop.saver, ships), {}, saga_id="t")
    assert [each.content for each in run.values["messages"]] == ["A cup.", "pick", "picked"]
    assert shop.names("t") == ["cup"]


async def test_undone_step_of_another_client_drops_the_work_of_all_nodes(shop):
    await shop.run(checkout(shop.saver, lambda _: {"paid": True}, asks), {})
    async with shop.client.attach("s") as saga:
        await saga.call("charge", take(Item("charge")))
        await saga.abort()
    await shop.run(checkout(shop.saver, pays), {}, saga_id="t")
    assert shop.names("t") == ["charge"]


async def test_subgraph_with_its_own_state_forgets_a_refunded_charge(shop):
    payment = checkout(True, pays)

    async def calls(state):
        if state["item"] != "gift":
            await payment.ainvoke({})

    graph = checkout(shop.saver, asks, calls, ships)
    for item in ("sold-out", "gift", "cup"):
        await shop.run(graph, {"item": item}, saga_id=item)
        run = await shop.run(graph, Command(resume=True), saga_id=item)
    assert run.status == "committed"
    assert shop.names("cup") == ["charge", "cup"]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("when", ["before", "during", "command", "after", "as_failed_node"])
async def test_edit_by_the_caller_is_kept(shop, when):
    async def edit(now, as_node=None):
        if now == when:
            await graph.aupdate_state(shop.config, {"city": "Oslo"}, as_node=as_node)

    graph = checkout(shop.saver, pays, ships)
    await shop.run(checkout(shop.saver, buys("pot")), {"item": "pot"}, saga_id="first")
    await edit("before")
    await shop.run(graph, {"item": "sold-out"}, interrupt_before=["n1"])
    await edit("during")

    resume = Command(update={"city": "Oslo"}) if when == "command" else None
    assert (await shop.run(graph, resume)).status == "compensated"

    await edit("after")
    await edit("as_failed_node", "n1")
    run = await shop.run(graph, {"item": "cup"}, saga_id="t")

    assert run.values["city"] == "Oslo"
    assert run.values["notes"] == ["pot", "paid"]
    assert shop.names("t") == ["charge", "cup"]


async def test_start_after_a_rollback_is_safe_to_repeat(shop):
    await shop.run(checkout(shop.saver, pays, fails), {"item": "tea"})
    graph = checkout(shop.saver, pays, ships)
    with patch.object(invocation.Invocation, "invoke", side_effect=ConnectionError), pytest.raises(ConnectionError):
        await shop.run(graph, {"item": "cup"}, saga_id="t")
    runs = await asyncio.gather(*(shop.run(graph, {"item": "cup"}, saga_id="t") for _ in range(2)))
    assert {run.status for run in runs} == {"committed"}
    assert shop.names("t") == ["charge", "cup"]
