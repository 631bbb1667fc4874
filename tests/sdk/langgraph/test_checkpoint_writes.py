"""Changes in place, and failed or late writes, do not alter what a thread's checkpoints hold."""

import asyncio
import operator
from typing import Annotated, TypedDict

import pytest
from langchain_core.messages import HumanMessage
from langchain_core.runnables import RunnableLambda
from langgraph.func import entrypoint, task
from langgraph.graph import START, StateGraph
from langgraph.types import Command, Overwrite, RetryPolicy, interrupt

from amends.langgraph._resumes import lease
from amends.langgraph._tasks.run_state import PASSED_NOTE
from tests.sdk.langgraph.graphs import Loose, chain
from tests.sdk.langgraph.nodes import YES, asks, buys
from tests.support.waiting import pause

pytestmark = pytest.mark.slow


@pytest.fixture
def slow_writes(shop, monkeypatch):
    """Delay LangGraph's writes, so that the adapter's notes and the nodes overtake them."""

    def delayed(write):
        async def slow(config, written, *rest):
            if isinstance(written, dict) or not written[0][0].startswith("amends_"):
                for _ in range(5):
                    await pause()
            return await write(config, written, *rest)

        return slow

    for name in ("aput", "aput_writes"):
        monkeypatch.setattr(shop.saver, name, delayed(getattr(shop.saver, name)))


def adds_fee(state):
    state["value"].append("fee")
    interrupt("approve?")
    return state


@pytest.mark.usefixtures("slow_writes")
@pytest.mark.parametrize("source", ["task", "input"])
@pytest.mark.parametrize("kind", ["async", "sync"])
async def test_change_in_place_does_not_reach_a_stored_task_result_or_subgraph_input(shop, source, kind):
    @task
    def cart():
        return {"value": ["tea"]}

    @entrypoint()
    def orders(state):
        return adds_fee(cart().result() if source == "task" else state)

    async def awaits(_):
        return await orders.ainvoke({"value": ["tea"]})

    node = awaits if kind == "async" else lambda _: orders.invoke({"value": ["tea"]})
    await shop.run(graph := chain(Loose, node, saver=shop.saver), {})
    assert (await shop.run(graph, YES)).values == {"value": ["tea", "fee"]}


@pytest.mark.usefixtures("slow_writes")
async def test_change_in_place_does_not_reach_a_stored_update(shop):
    await shop.run(graph := chain(Loose, adds_fee, saver=shop.saver), {"value": []})
    await shop.run(graph, command := Command(update={"value": ["tea"]}))
    assert (await shop.run(graph, YES)).values == {"value": ["tea", "fee"]}
    assert command.update == {"value": ["tea"]}


@pytest.mark.usefixtures("slow_writes")
async def test_reducer_does_not_change_a_stored_node_result(shop):
    class Cart(TypedDict):
        value: Annotated[list | None, operator.iadd]

    builder = StateGraph(Cart).add_node(asks).add_edge(START, "asks")
    for name in ("cup", "tea"):
        builder.add_node(name, lambda _, name=name: {"value": [name]}).add_edge(START, name)
    await shop.run(graph := builder.compile(shop.saver), {})
    assert (await shop.run(graph, YES)).values == {"value": ["cup", "tea"]}


async def test_input_can_be_repeated_after_a_node_has_changed_it(shop):
    graph = chain(Loose, adds_fee, saver=shop.saver)
    given = {"value": ["tea"]}
    assert [(await shop.run(graph, given)).status for _ in range(2)] == ["paused", "paused"]


async def test_message_that_each_turn_passes_again_is_added_once(shop):
    graph = shop.chain(buys("tea"))
    given = {"messages": [HumanMessage("hello")]}
    assert [len((await shop.run(graph, given, saga_id=turn)).values["messages"]) for turn in "ab"] == [1, 1]


async def test_subgraph_that_stores_its_state_on_exit_is_refused(shop):
    async def delegates(_):
        await chain(Loose, adds_fee).ainvoke({"value": []}, durability="exit")

    run = await shop.start(shop.chain(delegates))
    assert run.status == "compensated"
    assert 'durability="exit"' in str(run.error)


@pytest.mark.filterwarnings("ignore:`durability` has no effect")
async def test_subgraph_without_a_checkpointer_runs_with_exit_durability(shop):
    async def delegates(_):
        await shop.chain(buys("tea"), checkpointer=False).ainvoke({}, durability="exit")

    assert (await shop.start(shop.chain(delegates))).status == "committed"
    assert shop.log == ["tea"]


@pytest.mark.parametrize("kind", ["graph", "entrypoint"])
async def test_failed_first_write_rolls_back_at_once(shop, monkeypatch, kind):
    async def fails(*_):
        await pause()
        raise OSError("the disk is full")

    monkeypatch.setattr(shop.saver, "aput", fails)
    graph = shop.chain(buys("tea")) if kind == "graph" else entrypoint(shop.saver)(buys("tea"))
    run = await asyncio.wait_for(shop.start(graph), 10)
    assert run.status == "compensated"
    assert type(run.error) is OSError
    assert shop.log == []


async def test_failed_write_in_a_subgraph_that_pauses_rolls_back(shop):
    inner = shop.chain(lambda _: {"notes": [object()]}, asks, subgraph=True, interrupt_after=["n0"])
    run = await shop.start(shop.chain(inner))
    assert run.status == "compensated"
    assert type(run.error) is TypeError


async def test_parallel_subgraphs_store_each_note_once(shop, monkeypatch):
    notes = []

    async def counts(config, writes, task_id, write=shop.saver.aput_writes):
        notes.extend(task_id for channel, _ in writes if channel == PASSED_NOTE)
        await write(config, writes, task_id)

    monkeypatch.setattr(shop.saver, "aput_writes", counts)
    run = await shop.start(shop.parallel(*[shop.chain(lambda _: None, subgraph=True)] * 5))
    assert run.status == "committed"
    assert set(map(notes.count, notes)) == {1}


async def test_node_that_outlives_an_abort_leaves_the_next_saga_its_thread(shop):
    began = asyncio.Event()
    released = asyncio.Event()

    async def thinks(_):
        if not began.is_set():
            began.set()
            await released.wait()

    late = asyncio.create_task(shop.start(graph := shop.chain(thinks, asks, buys("tea"))))
    await began.wait()
    async with shop.client.attach("s") as saga:
        await saga.abort("stopped")
    await shop.start(graph, saga_id="next")
    released.set()
    assert (await late).status == "compensated"
    assert (await shop.run(graph, YES, saga_id="next")).status == "committed"


@pytest.mark.usefixtures("slow_writes")
@pytest.mark.parametrize("ends", ["before", "after"])
@pytest.mark.parametrize("in_subgraph", [False, True])
async def test_turn_after_a_double_start_continues_the_committed_state(shop, ends, in_subgraph, monkeypatch):
    monkeypatch.setattr(lease, "LEASE_S", 0)
    both = asyncio.Barrier(2)
    released = asyncio.Event()
    replies = iter(["late", "first", "second"])

    async def thinks(_):
        if (reply := next(replies)) != "second":
            await both.wait()
        if reply == "late":
            await released.wait()
        return {"notes": [reply]}

    async def delegates(_):
        memory = (await shop.chain(thinks, checkpointer=True).ainvoke({}))["notes"]
        return {"notes": Overwrite(memory)}

    graph = shop.chain(delegates if in_subgraph else thinks)
    starts = [asyncio.create_task(shop.start(graph)) for _ in range(2)]

    await asyncio.wait(starts, return_when=asyncio.FIRST_COMPLETED)
    if ends == "before":
        released.set()
        await asyncio.wait(starts)
    await shop.start(graph, saga_id="next")
    released.set()

    assert [run.values["notes"] for run in await asyncio.gather(*starts)] == [["first"], ["first"]]
    assert (await graph.aget_state(shop.config)).values["notes"] == ["first", "second"]


@pytest.mark.parametrize("kind", ["node", "task", "with_retry", "subgraph", "with_fallbacks"])
@pytest.mark.parametrize(("repeats", "status"), [(True, "compensated"), (False, "committed")])
async def test_retry_must_not_repeat_a_change_in_place(shop, kind, repeats, status):
    errors = [ConnectionError()]
    policy = RetryPolicy(initial_interval=0, jitter=False)

    async def prices(state):
        if repeats or "fee" not in state["value"]:
            state["value"].append("fee")
        if errors:
            raise errors.pop()

    async def calls(state):
        await task(retry_policy=policy)(prices)(state)

    node = {
        "node": prices,
        "task": calls,
        "with_retry": RunnableLambda(prices).with_retry(wait_exponential_jitter=False),
        "subgraph": chain(Loose, prices).with_retry(wait_exponential_jitter=False),
        "with_fallbacks": RunnableLambda(prices).with_fallbacks([RunnableLambda(prices)]),
    }[kind]
    builder = StateGraph(Loose).add_node("n0", node, retry_policy=policy if kind == "node" else None)

    run = await shop.run(builder.add_edge(START, "n0").compile(shop.saver), {"value": []})

    assert run.status == status
    assert ("in place" in str(run.error)) == repeats
