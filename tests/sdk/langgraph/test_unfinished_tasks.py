"""A saga commits only if every task that began has ended, and every question has its answer (S3, S4)."""

import asyncio
from contextlib import suppress

import pytest
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_stream_writer
from langgraph.func import entrypoint, task
from langgraph.graph import START, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, interrupt

from amends import StepRejected
from amends.langgraph import GraphRunError, current_sync_saga
from tests.sdk.langgraph.graphs import assert_rolled_back_before_the_cup, crash
from tests.sdk.langgraph.nodes import RETRY, YES, State, asks, buy, buys, fails, model, swallows
from tests.support.client.orders import Item, take
from tests.support.waiting import pause

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("where", ["node", "step", "sync_step", "question", "subgraph", "task", "tool", "handler"])
async def test_swallowed_interrupt_rolls_back_before_the_next_step(shop, where):
    async def step(state):
        swallows()
        await buy("cup")

    def sync_step(state):
        swallows()
        current_sync_saga().call("cup", take(Item("cup")))

    async def question(state):
        swallows()
        interrupt("the answer to this one would go to the first")

    @tool
    def approve(name: str, item: str):
        """Ask for approval."""
        swallows()

    async def handled(state):
        swallows()
        raise KeyError

    nodes = {
        "node": [swallows],
        "step": [step],
        "sync_step": [sync_step],
        "question": [question],
        "subgraph": [shop.chain(swallows, buys("cup"), checkpointer=False)],
        "task": [lambda _: task(swallows)().result()],
        "tool": [model("approve", a="tea"), ToolNode([approve])],
        "handler": [handled],
    }[where]
    options = {"error_handler": lambda _: Command(goto="n2")} if where == "handler" else None

    run = await shop.start(shop.chain(buys("tea"), *nodes, buys("cup"), node_options=options))

    assert_rolled_back_before_the_cup(shop, run, "unanswered interrupt")


@pytest.mark.parametrize("by_id", [False, True])
async def test_interrupt_swallowed_after_an_answer_rolls_back(shop, by_id):
    graph = shop.chain(buys("tea"), lambda _: interrupt("first") and swallows(), buys("cup"))
    (first,) = (await shop.start(graph)).interrupts
    run = await shop.run(graph, Command(resume={first.id: True}) if by_id else YES)
    assert_rolled_back_before_the_cup(shop, run, "unanswered interrupt")


async def test_step_that_is_never_awaited_rolls_back(shop):
    @tool
    def pay():
        """Pay, as if in a thread."""
        buy("pot").close()  # or Python would warn

    async def invokes(state):
        pay.invoke({})

    run = await shop.start(shop.chain(buys("tea"), invokes, buys("cup")))
    assert_rolled_back_before_the_cup(shop, run, "pot was never awaited in n1")


async def test_step_beside_a_question_in_one_node_commits(shop):
    async def both(state):
        question, _ = await asyncio.gather(asks(state), buy("tea"), return_exceptions=True)
        if question:
            raise question

    assert (await shop.start(graph := shop.chain(both))).status == "paused"
    assert (await shop.run(graph, YES)).status == "committed"
    assert shop.log == ["tea"]


async def test_plain_answer_is_not_kept_for_the_next_question(shop):
    await shop.start(graph := shop.chain(lambda _: {"notes": [interrupt("first"), interrupt("second")]}))
    for given in (YES, None):
        assert [each.value for each in (await shop.run(graph, given)).interrupts] == ["second"]


async def test_answer_given_outside_run_graph_is_refused_until_it_is_asked_again(shop):
    await shop.start(graph := shop.chain(lambda _: {"notes": [interrupt("first"), interrupt("second")]}))
    await graph.ainvoke(YES, shop.config)
    with pytest.raises(GraphRunError, match="outside run_graph"):
        await shop.run(graph, None)
    await graph.aupdate_state(shop.config, None)
    assert [each.value for each in (await shop.run(graph, None)).interrupts] == ["first"]


@pytest.fixture
async def forgotten():
    """Futures that nobody awaits. Their errors are retrieved at the end, or asyncio would report them."""
    futures = []
    yield futures
    await asyncio.gather(*futures, return_exceptions=True)


@pytest.mark.parametrize("nested", [False, True])
@pytest.mark.parametrize("when", ["before", "after", "timeout"])
async def test_failed_task_that_nobody_awaits_rolls_back(shop, forgotten, when, nested):
    @task(timeout=0.05 if when == "timeout" else None)
    async def check():
        await (asyncio.Event().wait() if when == "timeout" else buy("stock", "sold-out"))

    async def forgets(state):
        forgotten.append(check())
        if when == "before":
            await asyncio.wait(forgotten)

    run = await shop.start(
        shop.chain(buys("tea"), shop.chain(forgets, subgraph=True) if nested else forgets, buys("cup"))
    )
    assert run.status == "compensated"
    assert "cup" not in shop.log
    assert shop.effects == {}
    assert "@task check failed" in str(run.error)


async def test_failed_task_is_remembered_across_a_pause(shop, forgotten):
    async def forgets(state):
        forgotten.append(task(fails)(state))

    await shop.start(graph := shop.parallel(forgets, asks))
    assert "@task fails failed" in str((await shop.run(graph, YES)).error)


@pytest.mark.parametrize("how", ["except", "sync_except", "handler", "retry", "task_retry", "not_awaited"])
async def test_task_that_succeeds_or_whose_error_is_handled_commits(shop, how):
    errors = [ConnectionError()] * ("retry" in how)

    @task(**(RETRY if how == "task_retry" else {}))
    async def reserve():
        await buy("tea")
        if errors:
            raise errors.pop()
        if "except" in how or how == "handler":
            await buy("pot", "sold-out")

    async def caller(state):
        with suppress(*[StepRejected] * (how == "except")):
            future = reserve()
            if how not in ("not_awaited", "task_retry"):
                await future

    def sync_caller(state):
        with suppress(StepRejected):
            reserve().result()

    options = {"retry": RETRY, "handler": {"error_handler": lambda _: Command(goto="n1")}}.get(how)
    await shop.start(graph := shop.chain(sync_caller if how == "sync_except" else caller, asks, node_options=options))
    assert (await shop.run(graph, YES)).status == "committed"
    assert shop.log == ["tea"]


@pytest.mark.parametrize("nested", [False, True])
@pytest.mark.parametrize("restart", ["retry", "interrupt"])
@pytest.mark.parametrize("second", ["tea", "cup", None])
async def test_restarted_caller_must_repeat_its_task(shop, restart, second, nested):
    choices = iter(["tea", second])
    errors = [ConnectionError()] * (restart == "retry")

    @task
    async def reserve(name):
        await buy(name)

    @entrypoint(checkpointer=None if nested else shop.saver, **RETRY)
    async def workflow(state):
        if name := next(choices):
            await reserve(name)
        if errors:
            raise errors.pop()
        return {"notes": [restart == "retry" or interrupt("approve?")]}

    run = await shop.start(graph := shop.chain(workflow) if nested else workflow)
    run = await shop.run(graph, YES) if restart == "interrupt" else run
    assert (run.status, shop.names("s")) == (("committed", ["tea"]) if second == "tea" else ("compensated", []))
    reason = "passed other input" if (restart, second) == ("interrupt", "cup") else "without them: tea"
    assert second == "tea" or reason in str(run.error)


@pytest.mark.parametrize("how", ["handoff", "answered_handoff", "cancelled", "tool"])
async def test_subgraph_that_is_left_before_its_other_branch_asks_rolls_back(shop, how):
    began = asyncio.Event()
    released = asyncio.Event()
    leave = Command(graph=Command.PARENT, goto="n2")

    async def prepare(state):
        began.set()
        if how in ("cancelled", "tool"):
            await released.wait()

    async def leaves(state):
        await began.wait()
        if how == "answered_handoff":
            interrupt("leave?")
        return await fails(state) if how in ("cancelled", "tool") else leave

    @tool
    async def branch(name: str):
        """Run a branch."""
        await (prepare if name == "prepare" else leaves)({})

    builder = StateGraph(State).add_sequence([prepare, asks]).add_node(leaves)
    node = builder.add_edge(START, "prepare").add_edge(START, "leaves").compile()
    if how == "tool":
        calls = [{"name": "branch", "args": {"name": name}, "id": name} for name in ("prepare", "leaves")]
        node = shop.chain(lambda _: {"messages": [AIMessage("", tool_calls=calls)]}, ToolNode([branch]), subgraph=True)
    graph = shop.chain(buys("tea"), node, buys("cup"), node_options={"error_handler": lambda _: Command(goto="n2")})

    run = await shop.start(graph)
    run = await shop.run(graph, YES) if how == "answered_handoff" else run
    released.set()

    assert_rolled_back_before_the_cup(shop, run, "parallel branch")


async def test_subgraph_that_fails_beside_a_branch_commits_after_a_retry(shop):
    errors = [ConnectionError()]

    async def flaky(state):
        if errors:
            raise errors.pop()

    builder = StateGraph(State).add_node("tea", lambda _: None).add_node(flaky)
    inner = builder.add_edge(START, "tea").add_edge(START, "flaky").compile()
    run = await shop.start(shop.chain(shop.chain(inner, checkpointer=False), buys("cup"), node_options=RETRY))
    assert run.status == "committed"
    assert shop.log == ["cup"]


@pytest.mark.parametrize("in_memory", [False, True])
@pytest.mark.parametrize("nested", [False, True])
@pytest.mark.parametrize("full", [False, True])
@pytest.mark.parametrize("name", ["pay", "charge"])
async def test_node_renamed_behind_a_join_does_not_commit(shop, name, full, nested, in_memory):
    shop.saver = InMemorySaver() if in_memory else shop.saver

    def deploy(last):
        builder = StateGraph(State).add_sequence([("a", buys("tea")), ("b", (lambda _: None) if full else asks)])
        builder.add_node(last, buys("cup")).add_edge(START, "a").add_edge(["a", "b"], last)
        graph = builder.compile(None if nested else shop.saver, interrupt_before=[last] * full)
        return shop.chain(graph) if nested else graph

    await shop.start(deploy("pay"))
    try:
        error = (await shop.run(deploy(name), None if full else YES)).error
    except GraphRunError as refusal:
        error = refusal

    if name == "pay":
        assert error is None
        assert shop.log == ["tea", "cup"]
    else:
        assert "pay, which a changed" in str(error)


@pytest.mark.parametrize("check", [fails, buys("tea")], ids=["rolled_back", "committed"])
@pytest.mark.parametrize(("sources", "defer"), [(["ask", "check"], False), ("ask", True)])
async def test_new_saga_does_not_inherit_a_join_of_a_subgraph(shop, check, sources, defer):
    builder = StateGraph(State).add_sequence([("ask", asks), ("check", check)]).add_edge(START, "ask")
    subgraphs = [builder.add_node("pay", buys("cup"), defer=defer).add_edge(sources, "pay").compile(checkpointer=True)]

    async def node(state):
        await subgraphs[0].ainvoke(state)

    await shop.start(graph := shop.chain(node))
    await shop.run(graph, YES)
    assert (await shop.start(graph, saga_id="second")).status == "paused"
    assert shop.names("second") == []


async def test_node_that_streams_its_subgraph_commits(shop):
    async def inner(state):
        get_stream_writer()("progress")
        await task(buys("tea"))(object())

    async def streams(state):
        graph = shop.chain(shop.chain(inner, subgraph=True), subgraph=True)
        return {"notes": [each async for _, each in graph.astream(state, stream_mode="custom", subgraphs=True)]}

    run = await shop.start(shop.chain(streams, node_options={"timeout": 60}))
    assert run.status == "committed"
    assert run.values["notes"] == ["progress"]
    assert shop.log == ["tea"]


@pytest.mark.parametrize("sources", [["a"], ["a", "a"], ["a", "asks"]])
async def test_paused_subgraph_may_leave_joins_waiting_that_began_together(shop, sources):
    builder = StateGraph(State).add_sequence([("a", buys("tea")), asks]).add_node("b", fails).add_edge(START, "a")
    for number, source in enumerate(sources):
        builder.add_node(f"pay{number}", fails).add_edge([source, "b"], f"pay{number}")
    await shop.start(graph := shop.chain(builder.compile()))
    run = await shop.run(graph, YES)
    if "asks" in sources:
        assert_rolled_back_before_the_cup(shop, run, "defer=True")
    else:
        assert run.status == "committed"
        assert shop.log == ["tea"]


async def test_second_error_of_a_gather_rolls_back_and_names_the_fix(shop):
    async def gathers(state):
        futures = [task(fails)(state) for _ in range(2)]
        await asyncio.wait(futures)
        with suppress(KeyError):
            await asyncio.gather(*futures)

    run = await shop.start(shop.chain(buys("tea"), gathers, buys("cup")))
    assert_rolled_back_before_the_cup(shop, run, "await each task in its own try block")


@pytest.mark.parametrize("stop", ["interrupt", "crash"])
async def test_task_that_outlives_its_caller_and_is_never_resumed_does_not_commit(shop, forgotten, stop):
    began = asyncio.Event()
    stored = asyncio.Event()

    @task
    async def approval():
        began.set()
        while not (await graph.aget_state(shop.config)).values["notes"]:
            await pause()
        stored.set()
        await (asks({}) if stop == "interrupt" else asyncio.Event().wait())

    async def forgets(state):
        future = approval()
        forgotten.extend([future] * (stop == "interrupt"))
        await began.wait()
        return {"notes": ["ended"]}

    first = shop.start(graph := shop.chain(forgets, buys("cup")))
    await (first if stop == "interrupt" else crash(first, stored))
    if stop == "interrupt":
        with pytest.raises(GraphRunError, match="was waiting for"):
            await shop.run(graph, None)
    else:
        assert "@task approval failed or did not end" in str((await shop.run(graph, None)).error)
    assert shop.log == []


async def test_node_that_leaves_the_stream_of_its_subgraph_rolls_back(shop):
    stream = shop.chain(lambda _: None, asks, subgraph=True).astream({"notes": []})

    async def leaves(state):
        await anext(stream)

    run = await shop.start(shop.chain(buys("tea"), leaves, buys("cup")))
    await stream.aclose()
    assert_rolled_back_before_the_cup(shop, run, "read the stream to its end")
