"""Runs one order per kill point in a forked process: `python -m ... ADDRESS CHECKPOINTS POINT...`."""

import asyncio
import os
import signal
import sys
from datetime import timedelta
from unittest.mock import patch

from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import START, StateGraph

from amends import SagaClient
from amends.langgraph import run_graph
from amends.langgraph._saga import GraphSaga
from tests.sdk.langgraph.nodes import State, buy, buys


def die(*_, **__):
    os.kill(os.getpid(), signal.SIGKILL)


def order(saver, point="", drink="tea"):
    async def chooses(state):
        if point == "before-step":
            die()
        await buy(drink)
        if point == "after-step":
            die()

    inner = StateGraph(State).add_sequence([("cup", buys("cup")), chooses]).add_edge(START, "cup").compile()
    builder = StateGraph(State).add_sequence([("box", buys("box")), ("inner", inner), ("lid", buys("lid"))])
    return builder.add_edge(START, "box").compile(saver)


def run(client, graph, saga_id, **options):
    config = {"configurable": {"thread_id": saga_id}}
    day = timedelta(days=1)
    return run_graph(
        client, graph, {"notes": []}, config, saga_id=saga_id, idle_timeout=day, saga_timeout=day, **options
    )


async def main(address, checkpoints, saga_id):
    point, durability, _ = saga_id.split(".")
    async with SagaClient(address) as client, AsyncSqliteSaver.from_conn_string(checkpoints) as saver:
        with patch.object(GraphSaga, "recall" if point == "before-graph" else "finish", die):
            await run(client, order(saver, point), saga_id, durability=durability)


if __name__ == "__main__":
    for name in sys.argv[3:]:
        if (child := os.fork()) == 0:
            try:
                asyncio.run(main(*sys.argv[1:3], name))
            finally:
                os._exit(1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL, name
