"""Equal starts run one at a time, also before the first checkpoint is stored, so the saga runs once (S3, S9)."""

import asyncio
import time
from datetime import timedelta
from unittest.mock import patch

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import START, StateGraph

from amends import WaitTimeoutError
from amends.langgraph import GraphRunError
from amends.langgraph._resumes import lease
from amends.langgraph._resumes.invocation import Invocation
from amends.langgraph._saga import GraphSaga
from tests.sdk.langgraph.nodes import YES, State, asks, buy, buys
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

BOUND_S = 30


class Gate:
    """Holds the first call of an async method for which `when` is true."""

    def __init__(self, monkeypatch, owner, name, when=lambda *_: True):
        self.reached = asyncio.Event()
        self.opened = asyncio.Event()
        method = getattr(owner, name)

        async def held(*args, **options):
            if not self.reached.is_set() and when(*args):
                self.reached.set()
                await asyncio.wait_for(self.opened.wait(), BOUND_S)
            return await method(*args, **options)

        monkeypatch.setattr(owner, name, held)

    async def holds(self, call):
        """Run a call until it reaches the gate or ends, and return its task."""
        task = asyncio.create_task(call)
        reached = asyncio.create_task(self.reached.wait())
        await asyncio.wait([task, reached], timeout=BOUND_S, return_when=asyncio.FIRST_COMPLETED)
        reached.cancel()
        return task


def is_input(config, checkpoint, metadata, versions):
    return metadata["source"] == "input"


def is_mark(config, *_):
    return config["configurable"]["checkpoint_ns"].startswith("amends_start:")


def picks(runs):
    """Return a node that chooses another step in each run, as a model may."""

    async def node(state):
        runs.append(item := ["tea", "cup"][len(runs)])
        await buy(item)
        return {"notes": [item]}

    return node


@pytest.fixture(autouse=True)
def long_lease(monkeypatch):
    monkeypatch.setattr(lease, "LEASE_S", 2 * BOUND_S)


@pytest.mark.parametrize(
    ("held", "saver", "node"),
    [
        ("input", "shared", "async"),
        ("input", "second_connection", "async"),
        ("input", "memory", "sync"),
        ("attach", "second_connection", "sync"),
        ("mark", "second_connection", "async"),
        ("bid", "second_connection", "async"),
        ("bid", "memory", "async"),
    ],
)
async def test_second_start_gets_the_result_of_the_first(shop, tmp_path, monkeypatch, held, saver, node):
    def blocks(state):
        runs.append(item := ["tea", "cup"][len(runs)])
        buy(item)
        return {"notes": [item]}

    runs = []
    shop.saver = InMemorySaver() if saver == "memory" else shop.saver
    chooses = blocks if node == "sync" else picks(runs)
    points = {
        "mark": (shop.saver, "aput", is_mark),
        "bid": (shop.saver, "aput_writes", is_mark),
        "attach": (GraphSaga, "__aenter__"),
        "input": (shop.saver, "aput", is_input),
    }
    gate = Gate(monkeypatch, *points[held])

    first = await gate.holds(shop.start(shop.chain(chooses)))
    assert gate.reached.is_set()

    async with AsyncSqliteSaver.from_conn_string(str(tmp_path / "graph.db")) as other:
        graph = shop.chain(chooses, checkpointer=other if saver == "second_connection" else shop.saver)
        # A call that waits for the lease reads the saga. If the first call has no lease yet, the second one wins it.
        pause = Gate(monkeypatch, *((GraphSaga, "__aenter__") if held in ("mark", "bid") else (shop.client, "get")))

        second = await pause.holds(shop.start(graph))
        gate.opened.set()
        pause.opened.set()
        results = [(run.status, run.values["notes"]) for run in await asyncio.gather(first, second)]

    assert results == [("committed", ["tea"])] * 2
    assert runs == ["tea"]
    assert shop.log == ["tea"]


async def test_start_that_times_out_behind_another_changes_nothing(shop, monkeypatch):
    graph = shop.chain(picks([]), asks)
    gate = Gate(monkeypatch, shop.saver, "aput", is_input)

    first = await gate.holds(shop.start(graph))
    try:
        with pytest.raises(WaitTimeoutError, match="still running"):
            await shop.start(graph, wait_timeout=timedelta(seconds=0.1))
    finally:
        gate.opened.set()
        run = await first

    assert (await shop.start(graph)).interrupts == run.interrupts
    assert (await shop.run(graph, YES)).status == "committed"
    assert shop.log == ["tea"]


@pytest.mark.parametrize("how", ["cancelled", "killed"])
async def test_waiting_start_takes_over_from_one_that_has_stored_no_checkpoint(shop, monkeypatch, how):
    graph = shop.chain(buys("tea"))
    gate = Gate(monkeypatch, Invocation, "invoke")

    first = await gate.holds(shop.start(graph))
    second = await (waiting := Gate(monkeypatch, shop.client, "get")).holds(shop.start(graph))
    with patch.object(lease.Turn, "_release", autospec=True, side_effect=lease.Turn._release) as release:
        if how == "killed":
            release.side_effect = None
            monkeypatch.setattr(lease, "LEASE_S", 0)
        first.cancel()
        await asyncio.wait([first])

    waiting.opened.set()
    assert (await asyncio.wait_for(second, BOUND_S)).status == "committed"
    assert shop.log == ["tea"]


async def test_slow_start_renews_its_lease_before_the_first_checkpoint(shop, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_S", 0.01)
    graph = shop.chain(picks([]))
    gate = Gate(monkeypatch, Invocation, "invoke")
    first = await gate.holds(shop.start(graph))
    later = time.time() + 2 * lease.LEASE_S
    write = shop.saver.aput_writes
    renewed = asyncio.Event()

    async def watched(config, writes, *rest):
        await write(config, writes, *rest)
        if is_mark(config) and writes[0][1][-1] == later:
            renewed.set()

    with patch.object(lease, "time", wraps=time) as clock, patch.object(shop.saver, "aput_writes", watched):
        clock.time.return_value = later
        await asyncio.wait_for(renewed.wait(), BOUND_S)
        with pytest.raises(WaitTimeoutError, match="still running"):
            await shop.start(graph, wait_timeout=timedelta(seconds=0.1))
    gate.opened.set()
    assert (await first).status == "committed"
    assert shop.log == ["tea"]


async def test_start_renews_only_the_lease_on_its_input_checkpoint_once_that_exists(shop, monkeypatch):
    async def slow(state):
        await go_on.wait()

    async def watched(config, writes, *rest):
        await write(config, writes, *rest)
        if writes[0][0] == lease.TURN_NOTE and writes[0][1][-1] == later:
            places.append("mark" if is_mark(config) else "input")

    monkeypatch.setattr(lease, "RENEW_S", 0.01)
    go_on = asyncio.Event()
    places = []
    later = time.time() + 2 * lease.LEASE_S
    write = shop.saver.aput_writes
    graph = shop.chain(slow)

    with patch.object(lease, "time", wraps=time) as clock, patch.object(shop.saver, "aput_writes", watched):
        clock.time.return_value = later
        first = asyncio.create_task(shop.start(graph))
        await eventually(lambda: places.count("input") >= 3, what="three renewals", bound_s=BOUND_S)
        with pytest.raises(WaitTimeoutError, match="still running"):
            await shop.start(graph, wait_timeout=timedelta(seconds=0.1))

    go_on.set()
    assert (await first).status == "committed"
    assert "mark" not in places[places.index("input") :]


async def test_start_that_has_waited_does_not_take_the_thread_from_another_saga(shop, monkeypatch):
    graph = shop.chain(asks)
    gate = Gate(monkeypatch, Invocation, "invoke")
    first = await gate.holds(shop.start(graph))
    second = await (waiting := Gate(monkeypatch, shop.client, "get")).holds(shop.start(graph))
    first.cancel()
    await asyncio.wait([first])
    await shop.start(graph, saga_id="t")
    waiting.opened.set()
    with pytest.raises(GraphRunError, match="still has the open saga 't'"):
        await second
    assert (await shop.run(graph, YES, saga_id="t")).status == "committed"


async def test_join_of_an_equal_start_is_not_taken_for_that_of_an_earlier_run(shop, monkeypatch):
    await shop.start(shop.chain(buys("pot")), saga_id="earlier")
    builder = StateGraph(State).add_sequence([("plan", lambda _: None), asks]).add_edge(START, "plan")
    builder.add_node("tea", buys("tea")).add_node("cup", buys("cup")).add_edge(START, "tea")
    graph = builder.add_edge(["tea", "asks"], "cup").compile(shop.saver)
    late = await (gate := Gate(monkeypatch, shop.client, "get")).holds(shop.start(graph))
    run = await shop.start(graph)
    gate.opened.set()
    assert (await late).interrupts == run.interrupts
    assert shop.log == ["pot", "tea"]


async def test_lease_of_a_start_is_not_in_the_history_of_the_thread(shop):
    await shop.start(graph := shop.chain(asks))
    assert [state.metadata["source"] async for state in graph.aget_state_history(shop.config)] == ["loop", "input"]
