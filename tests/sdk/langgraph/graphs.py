"""Builds a linear graph, interrupts a run and checks a rollback."""

import asyncio
from typing import Any, TypedDict

from langgraph.graph import START, StateGraph


class Loose(TypedDict):
    value: Any


def chain(schema, *nodes, saver=None):
    named = [(f"n{number}", node) for number, node in enumerate(nodes)]
    return StateGraph(schema).add_sequence(named).add_edge(START, "n0").compile(saver)


async def crash(run, event):
    crashed = asyncio.create_task(run)
    await event.wait()
    crashed.cancel()
    await asyncio.wait([crashed])


def assert_rolled_back_before_the_cup(shop, run, reason):
    assert run.status == "compensated"
    assert shop.log == ["tea", "undo tea"]
    assert reason in str(run.error)
