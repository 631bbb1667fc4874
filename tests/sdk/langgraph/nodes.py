"""Nodes for the tests."""

import operator
from typing import Annotated, TypedDict

from langgraph.graph.message import add_messages
from langgraph.types import interrupt

from amends.langgraph import current_saga
from tests.support.client.orders import Item, take


class State(TypedDict, total=False):
    notes: Annotated[list, operator.add]
    messages: Annotated[list, add_messages]


def buy(name, item=None):
    return current_saga().call(name, take, Item(item or name))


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
