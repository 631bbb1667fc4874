"""The number of records that a run reads grows in proportion to its tool calls."""

from collections import Counter

import pytest
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition

from amends.langgraph import current_saga
from amends.langgraph._resumes import lease
from amends.langgraph._tasks.records import Records
from tests.sdk.langgraph.nodes import State, buy
from tests.support.client.orders import Item, take

pytestmark = pytest.mark.slow


@tool
async def order(number: int) -> str:
    """Read an item's price, and buy it."""
    await current_saga().call(f"price_{number}", take(Item("price")), read_only=True)
    return (await buy(f"buy_{number}")).key


def agent(batches):
    replies = iter([*batches, []])

    async def model(_):
        calls = [{"name": "order", "args": {"number": number}, "id": str(number)} for number in next(replies)]
        return {"messages": [AIMessage("", tool_calls=calls)]}

    builder = StateGraph(State).add_node(model).add_node("tools", ToolNode([order]))
    return builder.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")


@pytest.mark.parametrize("layout", ["loop", "parallel", "subgraph"])
async def test_each_further_tool_call_costs_the_same(shop, monkeypatch, layout):
    work = Counter()
    totals = []

    def count(owner, name):
        def counted(*args, **options):
            work[name] += 1
            return original(*args, **options)

        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, counted)

    monkeypatch.setattr(lease, "RENEW_S", 3_600)  # On a busy machine, a renewal would add its reads to a run.
    count(Records, "last")

    for calls in (2, 6, 10):
        shop.saver = InMemorySaver(serde=JsonPlusSerializer())
        count(shop.saver.serde, "loads_typed")
        builder = agent([range(calls)] if layout == "parallel" else [[number] for number in range(calls)])
        graph = shop.chain(builder.compile()) if layout == "subgraph" else builder.compile(shop.saver)
        work.clear()
        assert (await shop.run(graph, {"messages": ["hi"]}, saga_id=f"s{calls}")).status == "committed"
        totals.append(work.copy())

    small, medium, large = totals
    for name in ("last", "loads_typed"):
        assert large[name] - medium[name] <= 1.1 * (medium[name] - small[name]), (name, totals)
