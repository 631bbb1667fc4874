"""A store behind a real coordinator, and helpers that build and run graphs against it."""

from datetime import timedelta
from itertools import pairwise

import pytest
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import START, StateGraph

from amends import ParticipantServer
from amends.langgraph import run_graph
from amends.v1.saga_pb2 import Saga
from tests.sdk.langgraph.nodes import State
from tests.support.client.orders import Store
from tests.support.scenarios.coordinator import in_process_coordinator


def pytest_collectstart(collector):
    collector.add_marker(pytest.mark.sampled(1))


class Shop(Store):
    def __init__(self):
        super().__init__()
        self.config = {"configurable": {"thread_id": "thread"}}

    def chain(self, *nodes, subgraph=False, node_options=None, **options):
        """Compile nodes into a sequence. They are named n0, n1 and so on."""
        builder = StateGraph(State)
        names = [f"n{number}" for number in range(len(nodes))]
        for name, node in zip(names, nodes, strict=True):
            builder.add_node(name, node, **(node_options or {}))
        for edge in pairwise([START, *names]):
            builder.add_edge(*edge)
        return builder.compile(**{"checkpointer": None if subgraph else self.saver, **options})

    def parallel(self, *nodes):
        builder = StateGraph(State)
        for number, node in enumerate(nodes):
            builder.add_node(f"n{number}", node).add_edge(START, f"n{number}")
        return builder.compile(checkpointer=self.saver)

    def run(self, graph, given, config=None, **options):
        options = {"saga_id": "s", "idle_timeout": timedelta(days=7), "saga_timeout": timedelta(days=30), **options}
        return run_graph(self.client, graph, given, config or self.config, **options)

    def start(self, graph, **options):
        return self.run(graph, {"notes": []}, **options)

    async def is_open(self):
        return (await self.client.get("s")).state == Saga.STATE_RUNNING


@pytest.fixture
async def shop(tmp_path):
    """The ledger is in memory and checkpoints are not synced to disk. No test here stops the coordinator."""
    shop = Shop()
    async with (
        in_process_coordinator(tmp_path, ledger_url="memory:") as node,
        AsyncSqliteSaver.from_conn_string(str(tmp_path / "graph.db")) as shop.saver,
    ):
        await shop.saver.conn.execute("PRAGMA synchronous = OFF")
        shop.client = node.client
        server = ParticipantServer("store", coordinator=node.address)
        server.add(shop.service)
        async with server:
            await server.announced()
            yield shop
