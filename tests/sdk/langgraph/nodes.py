"""Nodes and tools for the tests' graphs, and the answers to their questions."""

import operator
from contextlib import suppress
from typing import Annotated, TypedDict

from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.graph.message import add_messages
from langgraph.types import Command, RetryPolicy, interrupt

from amends.langgraph import current_saga
from tests.support.client.orders import Item, take


class State(TypedDict, total=False):
    notes: Annotated[list, operator.add]
    messages: Annotated[list, add_messages]


def buy(name, item=None):
    return current_saga().call(name, take(Item(item or name)))


def buys(name, item=None):
    async def node(state):
        await buy(name, item)
        return {"notes": [name]}

    return node


async def asks(state):
    if not interrupt("approve?"):
        await current_saga().abort("declined")


async def fails(state):
    raise KeyError("secret")


YES = Command(resume=True)
NO = Command(resume=False)


def asks_twice(state):
    interrupt("first")
    interrupt("second")


def swallows(state=None):
    with suppress(Exception):
        interrupt("approve?")


RETRY = {"retry_policy": RetryPolicy(initial_interval=0, jitter=False)}


@tool
async def order(name: str, item: str) -> str:
    """Order an item."""
    if item == "ask" and not interrupt("approve?"):
        return "declined"
    return (await buy(name, item)).key


def model(tool_name, **items):
    calls = [{"name": tool_name, "args": {"name": name, "item": item}, "id": name} for name, item in items.items()]
    return lambda _: {"messages": [AIMessage("", tool_calls=calls)]}
