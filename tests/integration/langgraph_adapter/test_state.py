"""A graph's store, and state that a checkpoint converts or that fails its schema."""

from dataclasses import dataclass
from typing import Any, TypedDict

import pytest
from langchain_core.documents import Document
from langchain_core.messages import AIMessage, ToolMessage
from langgraph.config import get_store
from langgraph.graph import START, StateGraph
from langgraph.managed import RemainingSteps
from langgraph.store.memory import InMemoryStore
from langgraph.types import interrupt
from pydantic import BaseModel, ValidationError

from amends.langgraph._thread import Thread
from tests.integration.langgraph_adapter.nodes import asks, buy, buys
from tests.integration.langgraph_adapter.test_threads import YES

pytestmark = pytest.mark.slow


class Order(BaseModel):
    total: float = 0


class Refund(Order):
    pass


class Request(BaseModel):
    action: Order | Refund


class Loose(TypedDict):
    value: Any


class Model(BaseModel):
    count: int
    remaining_steps: RemainingSteps = 25


@dataclass
class Fields:
    count: int
    remaining_steps: RemainingSteps = 25


def chain(schema, *nodes, saver=None):
    named = [(f"n{number}", node) for number, node in enumerate(nodes)]
    return StateGraph(schema).add_sequence(named).add_edge(START, "n0").compile(saver)


async def test_nodes_and_subgraphs_get_the_store(shop):
    async def remembers(state):
        await get_store().aput(("users",), "ada", {"drink": "tea"})

    async def orders(state, runtime):
        await buy((await runtime.store.aget(("users",), "ada")).value["drink"])

    graph = shop.chain(remembers, shop.chain(orders, subgraph=True), store=InMemoryStore())
    assert ((await shop.start(graph)).status, shop.log) == ("committed", ["tea"])


async def test_state_that_a_checkpoint_converts_is_the_same_input_and_question(shop):
    async def approves(state):
        interrupt(state["value"])
        await buy("tea")

    async def delegates(state):
        await chain(Loose, approves).ainvoke(state)

    found = ToolMessage("found", tool_call_id="1", artifact=[Document("menu"), Fields(1)])
    value = [Order(), found, AIMessage("", additional_kwargs={"parsed": Order()})]
    await shop.run(graph := chain(Loose, delegates, saver=shop.saver), {"value": value})
    assert ((await shop.run(graph, YES)).status, shop.log) == ("committed", ["tea"])


async def test_digest_tells_numbers_and_declared_classes_apart(shop):
    values = [Order(), Order(total=0.5), Request(action=Order()), Request(action=Refund()), 1.0, True, 1e300]
    assert len(set(map(Thread(shop.saver, shop.config, "s").digest, values))) == len(values)


@pytest.mark.parametrize("schema", [Model, Fields])
async def test_remaining_steps_is_no_changed_input(shop, schema):
    async def delegates(state):
        await chain(schema, asks).ainvoke(state)

    await shop.run(graph := chain(schema, lambda _: None, delegates, saver=shop.saver), {"count": 1})
    assert (await shop.run(graph, YES)).status == "committed"


@pytest.mark.parametrize("source", ["input", "node"])
async def test_invalid_state_is_reported_as_a_rollback(shop, source):
    graph = chain(Model, buys("tea"), lambda _: {"count": "many"}, buys("cup"), saver=shop.saver)
    run = await shop.run(graph, {"count": "many" if source == "input" else 1})
    assert (run.status, run.values, shop.names("s")) == ("compensated", {"count": "many"}, [])
    assert isinstance(run.error, ValidationError)
    assert (await shop.run(graph, YES)).status == "compensated"
