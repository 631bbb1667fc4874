"""Code that loses its node's config or callbacks is still followed, or the saga rolls back (S3, S4)."""

import asyncio
from contextlib import suppress
from itertools import product

import pytest
from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import interrupt

from amends.langgraph import current_sync_saga
from tests.sdk.langgraph.graphs import assert_rolled_back_before_the_cup
from tests.sdk.langgraph.nodes import YES, asks, buy, buys, swallows
from tests.support.client.orders import Item, take

pytestmark = pytest.mark.slow

OTHER = {"configurable": {"thread_id": "other"}}


def in_a_thread(function, *args):
    """Unlike `asyncio.to_thread`, this copies no context variables."""
    return asyncio.get_running_loop().run_in_executor(None, function, *args)


@pytest.mark.parametrize(
    ("how", "inside"),
    [
        *product(["thread_id"], ["caught", "returned", "breakpoint", "step"]),
        *product(["no_callbacks", "new_configurable", "os_thread"], ["caught"]),
    ],
)
async def test_graph_outside_the_thread_is_refused(shop, how, inside):
    node = {"caught": swallows, "step": lambda _: buy("pot")}.get(inside, lambda _: interrupt("approve?"))
    saver = False if how == "new_configurable" else InMemorySaver()
    graphs = [shop.chain(node, checkpointer=saver, interrupt_before=["n0"] * (inside == "breakpoint"))]

    async def invokes(state, config):
        graph = graphs[0]
        with suppress(Exception):
            await {
                "thread_id": lambda: graph.ainvoke({}, OTHER),
                "no_callbacks": lambda: RunnableLambda(lambda _: graph.invoke({}, OTHER)).ainvoke(0, {"callbacks": []}),
                "new_configurable": lambda: RunnableLambda(lambda _: graph.invoke({})).ainvoke(0, {"configurable": {}}),
                "os_thread": lambda: in_a_thread(graph.invoke, {}, {**config, **OTHER}),
            }[how]()

    run = await shop.start(shop.chain(buys("tea"), invokes, buys("cup")))
    assert_rolled_back_before_the_cup(shop, run, "n1 invoked a graph with its own thread_id")


@pytest.mark.parametrize("how", ["lambda", "tool", "subgraph", "os_thread", "new_configurable"])
async def test_caught_interrupt_rolls_back_without_the_callbacks(shop, how):
    graphs = [shop.chain(swallows, checkpointer=False)]

    @tool
    def approve():
        """Ask for approval."""
        swallows()

    async def invokes(state, config):
        graph = graphs[0]
        empty = {"callbacks": []}
        with suppress(Exception):
            await {
                "lambda": lambda: RunnableLambda(swallows).ainvoke({}, empty),
                "tool": lambda: approve.ainvoke({}, empty),
                "subgraph": lambda: RunnableLambda(lambda _: graph.invoke({})).ainvoke({}, empty),
                "os_thread": lambda: in_a_thread(graph.invoke, {}, {"configurable": config["configurable"]}),
                "new_configurable": lambda: RunnableLambda(asks).ainvoke({}, {"configurable": {"model": "small"}}),
            }[how]()

    run = await shop.start(shop.chain(buys("tea"), invokes, buys("cup")))
    reason = "without its node's config" if how in ("os_thread", "new_configurable") else "unanswered interrupt"
    assert_rolled_back_before_the_cup(shop, run, reason)


@pytest.mark.parametrize("how", ["callbacks", "os_thread"])
async def test_subgraph_asks_and_commits_with_other_callbacks_or_in_an_os_thread(shop, how):
    def pays(state):
        if interrupt("approve?"):
            current_sync_saga().call("tea", take(Item("tea")))

    graphs = [shop.chain(pays, subgraph=True)]

    async def invokes(state, config):
        if how == "callbacks":
            await RunnableLambda(lambda _: graphs[0].invoke({})).ainvoke({}, {"callbacks": [BaseCallbackHandler()]})
        else:
            await in_a_thread(graphs[0].invoke, {}, config)

    graph = shop.chain(invokes)
    assert (await shop.start(graph)).status == "paused"
    run = await shop.run(graph, YES)
    assert run.status == "committed"
    assert run.error is None
    assert shop.log == ["tea"]
