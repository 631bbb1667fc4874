"""A saga passes an interrupt or a breakpoint only with its own answer, and an answer counts once."""

import asyncio
from contextlib import suppress
from unittest.mock import patch

import grpc
import pytest
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import tool
from langgraph.errors import GraphInterrupt, GraphRecursionError
from langgraph.func import task
from langgraph.graph import START, StateGraph
from langgraph.types import Command, RetryPolicy, interrupt

from amends import CoordinatorUnavailableError
from amends.langgraph import GraphRunError
from amends.langgraph._saga import GraphSaga
from tests.sdk.langgraph.graphs import crash
from tests.sdk.langgraph.nodes import State, asks, buy, buys, fails
from tests.support.client.orders import Item, take
from tests.support.waiting import pause

pytestmark = pytest.mark.slow

YES = Command(resume=True)


def beside_a_question(action):
    """Compile a subgraph in which `action` runs after a parallel branch has called `interrupt()`."""
    asked = asyncio.Event()

    async def on_interrupt(_):
        asked.set()

    async def question(state):
        await RunnableLambda(asks).with_alisteners(on_error=on_interrupt).ainvoke(state)

    async def other(state):
        await asked.wait()
        return action()

    builder = StateGraph(State).add_node(question).add_node(other)
    return builder.add_edge(START, "question").add_edge(START, "other").compile()


@pytest.mark.parametrize("how", ["gather", "handoff", "tool"])
async def test_unanswered_interrupt_rolls_back_before_the_next_node(shop, how):
    leave = Command(graph=Command.PARENT, goto="n2")
    question = shop.chain(asks, subgraph=True)

    async def gathers(state):
        await asyncio.gather(question.ainvoke(state), return_exceptions=True)

    @tool
    async def approve():
        """Ask for approval."""
        return interrupt("approve?")

    async def calls_tool(state):
        await asyncio.gather(approve.ainvoke({}), return_exceptions=True)

    node = {
        "gather": gathers,
        "handoff": beside_a_question(lambda: leave),
        "tool": calls_tool,
    }[how]

    run = await shop.start(shop.chain(buys("tea"), node, buys("cup")))

    assert run.status == "compensated"
    assert shop.log == ["tea", "undo tea"]
    assert "unanswered interrupt" in str(run.error)


async def test_error_handler_beside_an_interrupt_rolls_back_before_the_next_node(shop):
    def handler(state):
        return Command(goto="later")

    builder = StateGraph(State).add_node("sub", beside_a_question(lambda: 1 / 0), error_handler=handler)
    graph = builder.add_node("later", asks).add_edge(START, "sub").compile(shop.saver)
    run = await shop.start(graph)
    assert run.status == "compensated"
    assert "unanswered interrupt in question" in str(run.error)


async def test_retry_beside_an_interrupt_asks_again_and_commits(shop):
    divisors = iter([0])
    subgraph = beside_a_question(lambda: {"notes": [1 / next(divisors, 1)]})
    retry = RetryPolicy(initial_interval=0.01, jitter=False, retry_on=ZeroDivisionError)
    graph = shop.chain(subgraph, node_options={"retry_policy": retry})
    assert (await shop.start(graph)).status == "paused"
    assert (await shop.run(graph, YES)).status == "committed"


@pytest.mark.parametrize("earlier", [[], ["edit"]])
async def test_answer_repeated_after_a_crash_applies_its_update_once(shop, earlier):
    answered = asyncio.Event()

    async def hangs_once(state):
        interrupt("approve?")
        if not answered.is_set():
            answered.set()
            await asyncio.Event().wait()

    graph = shop.chain(hangs_once)
    answer = Command(update={"notes": ["tip"]}, resume=True)

    await shop.start(graph)
    if earlier:
        await shop.run(graph, Command(update={"notes": earlier}))
    crashed = asyncio.create_task(shop.run(graph, answer))
    await answered.wait()
    while "tip" not in (await graph.aget_state(shop.config)).values["notes"]:
        await pause()
    crashed.cancel()
    await asyncio.wait([crashed])
    run = await shop.run(graph, answer)

    assert run.status == "committed"
    assert run.values["notes"] == [*earlier, "tip"]


async def test_repeated_start_stays_at_the_breakpoint_of_a_subgraph_that_is_looked_up(shop):
    subgraphs = {"pay": shop.chain(buys("tea"), buys("cup"), subgraph=True, interrupt_before=["n1"])}

    async def node(state):
        return await subgraphs["pay"].ainvoke(state)

    graph = shop.chain(node)
    for _ in range(2):
        assert (await shop.start(graph)).status == "paused"
        assert shop.log == ["tea"]
    assert (await shop.run(graph, None)).status == "committed"
    assert shop.log == ["tea", "cup"]


@pytest.mark.parametrize("where", ["compile", "call"])
async def test_breakpoint_after_the_last_node_pauses_before_the_pivot(shop, where):
    options = {"compile": {}, "call": {}, where: {"interrupt_after": ["n0"]}}
    graph = shop.chain(buys("tea"), **options["compile"])
    given = {"pivot": lambda _: take(Item("cup")), **options["call"]}
    for _ in range(2):
        assert (await shop.start(graph, **given)).status == "paused"
        assert shop.log == ["tea"]
    assert (await shop.run(graph, None, **given)).status == "committed"
    assert shop.log == ["tea", "cup"]


@pytest.mark.parametrize("check", [fails, buys("tea")], ids=["rolled_back", "committed"])
@pytest.mark.parametrize(("sources", "defer"), [(["ask", "check"], False), (["ask", "check"], True), ("ask", True)])
async def test_new_saga_does_not_inherit_a_waiting_join_or_deferred_node(shop, check, sources, defer):
    builder = StateGraph(State).add_sequence([("ask", asks), ("check", check)]).add_edge(START, "ask")
    graph = builder.add_node("pay", buys("cup"), defer=defer).add_edge(sources, "pay").compile(shop.saver)
    await shop.start(graph)
    await shop.run(graph, YES)
    assert (await shop.start(graph, saga_id="second")).status == "paused"
    assert shop.names("second") == []


@pytest.mark.parametrize("earlier", ["saga", "plain_run"])
async def test_half_filled_join_that_no_rollback_has_left_needs_a_new_thread(shop, earlier):
    builder = StateGraph(State).add_node("check", lambda _: None).add_node("ask", asks).add_node("pay", buys("cup"))
    graph = builder.add_edge(START, "check").add_edge(["ask", "check"], "pay").compile(shop.saver)
    await (shop.start(graph) if earlier == "saga" else graph.ainvoke({"notes": []}, shop.config))
    with pytest.raises(GraphRunError, match=r"\(pay\).*use a new thread_id"):
        await shop.start(graph, saga_id="second")
    assert (await shop.start(graph, saga_id="second", config={"configurable": {"thread_id": "new"}})).outcome


@pytest.mark.parametrize("nested", [False, True])
async def test_answer_that_fails_its_schema_is_refused_and_can_be_corrected(shop, nested):
    async def asks_twice(state):
        return {"notes": [interrupt("how many?", response_schema=int), interrupt("approve?")]}

    graph = shop.chain(buys("tea"), shop.chain(asks_twice, subgraph=True) if nested else asks_twice)
    (question,) = (await shop.start(graph)).interrupts
    for answer in ("many", "many", "few"):
        with pytest.raises(GraphRunError, match="response_schema"):
            await shop.run(graph, Command(resume=answer))
    assert (await shop.run(graph, None)).interrupts == (question,)

    run = await shop.run(graph, Command(resume={question.id: 3}))
    assert [each.value for each in run.interrupts] == ["approve?"]

    run = await shop.run(graph, YES)
    assert run.status == "committed"
    assert run.values["notes"][-2:] == [3, True]
    assert shop.log == ["tea"]


async def test_answer_given_twice_at_once_applies_its_update_once(shop):
    seen = []
    graph = shop.chain(asks, lambda state: seen.append(state["notes"]))
    await shop.start(graph)
    answer = Command(update={"notes": ["tip"]}, resume=True)
    runs = await asyncio.gather(shop.run(graph, answer), shop.run(graph, answer))
    assert "committed" in {run.status for run in runs}
    assert all(notes == ["tip"] for notes in seen)


async def test_refused_command_changes_nothing(shop):
    await shop.start(graph := shop.chain(lambda _: {"notes": [interrupt("how many?", response_schema=int)]}))
    for message, command in (
        ("response_schema", Command(update={"notes": ["tip"]}, resume="many")),
        ("is empty", Command()),
        ("is empty", Command(update={}, resume=None)),
    ):
        with pytest.raises(GraphRunError, match=message):
            await shop.run(graph, command)
    run = await shop.run(graph, Command(resume=3))
    assert run.status == "committed"
    assert run.values["notes"] == [3]


@pytest.mark.parametrize("static", [False, True])
async def test_repeated_update_applies_once_and_passes_no_breakpoint(shop, static):
    nodes = [buys("tea"), buys("cup"), buys("pot")] if static else [asks]
    await shop.start(graph := shop.chain(*nodes, interrupt_before="*" if static else None))
    tip, gift = (Command(update={"notes": [note]}) for note in ("tip", "gift"))
    for _ in range(2):
        run = await shop.run(graph, tip)
        assert run.status == "paused"
        assert run.values["notes"] == ["tip", *["tea"] * static]

    await shop.run(graph, gift)
    with pytest.raises(GraphRunError, match="already got this update"):
        await shop.run(graph, tip)

    run = await shop.run(graph, None if static else YES)
    assert run.status == "committed"
    assert run.values["notes"].count("tip") == 1
    assert run.values["notes"].count("gift") == 1


@pytest.mark.parametrize(
    "option", [{"interrupt_before": ["n1"]}, {"interrupt_after": ["n0"]}, {"interrupt_after": ["n1"]}]
)
async def test_answer_repeated_after_a_crash_stays_at_the_breakpoint_of_a_subgraph(shop, option):
    subgraphs = [shop.chain(buys("tea"), lambda _: None, subgraph=True, **option)]
    stopped = asyncio.Event()

    async def hangs_at_the_breakpoint(state):
        try:
            await subgraphs[0].ainvoke(state)
        except GraphInterrupt:
            stopped.set()
            await asyncio.Event().wait()

    await shop.start(graph := shop.chain(asks, hangs_at_the_breakpoint, buys("cup")))
    await crash(shop.run(graph, YES), stopped)
    assert (await shop.run(graph, YES)).status == "paused"
    assert shop.log == ["tea"]
    assert (await shop.run(graph, None)).status == "committed"
    assert shop.log == ["tea", "cup"]


@pytest.mark.parametrize("checkpointer", [None, True])
@pytest.mark.parametrize("inside", [False, True])
async def test_start_repeated_after_a_crash_continues_a_subgraph(shop, inside, checkpointer):
    began = asyncio.Event()

    async def hangs_once(state):
        if not began.is_set():
            began.set()
            await asyncio.Event().wait()

    subgraphs = [shop.chain(buys("tea"), *[hangs_once] * inside, checkpointer=checkpointer)]

    async def node(state):
        await subgraphs[0].ainvoke(state)
        await hangs_once(state)

    await crash(shop.start(graph := shop.chain(node)), began)
    assert (await shop.start(graph)).status == "committed"
    assert shop.log == ["tea"]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("failure", ["outage", "crash"])
@pytest.mark.parametrize("second", ["question", "same_node", "parallel", "breakpoint", "subgraph_breakpoint"])
async def test_repeated_resume_does_not_pass_a_pause_that_no_call_has_returned(shop, failure, second):
    def asks_twice(state):
        interrupt("reserve?")
        interrupt("approve?")

    fork = StateGraph(State).add_node("a", asks).add_node("b", asks).add_edge(START, "a").add_edge(START, "b")
    stops = shop.chain(lambda _: None, buys("tea"), subgraph=second != "breakpoint", interrupt_before="*")
    graph = {
        "question": shop.chain(asks, asks, buys("tea")),
        "same_node": shop.chain(asks_twice, buys("tea")),
        "parallel": shop.chain(asks, fork.compile(), buys("tea")),
        "subgraph_breakpoint": shop.chain(stops) if second != "breakpoint" else None,
    }.get(second, stops)
    given = None if "breakpoint" in second else YES
    stopped = asyncio.Event()

    async def read(_):
        stopped.set()
        if failure == "crash":
            await asyncio.Event().wait()
        raise CoordinatorUnavailableError("down", reason="NO_COORDINATOR", status_code=grpc.StatusCode.UNAVAILABLE)

    await shop.start(graph)
    with patch.object(GraphSaga, "read", read):
        if failure == "crash":
            await crash(shop.run(graph, given), stopped)
        else:
            with pytest.raises(CoordinatorUnavailableError):
                await shop.run(graph, given)

    with pytest.raises(GraphRunError, match="no interrupt waits"):
        await shop.run(graph, Command(resume=False))

    run = await shop.run(graph, given)
    assert run.status == "paused"
    assert shop.log == []

    given = Command(resume={each.id: True for each in run.interrupts}) if second == "parallel" else given
    assert (await shop.run(graph, given)).status == "committed"
    assert shop.log == ["tea"]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("by_id", [False, True])
@pytest.mark.parametrize("asker", ["subgraph", "caller"])
async def test_repeated_answer_does_not_pass_the_breakpoint_after_its_question(shop, asker, by_id):
    first = asks if asker == "subgraph" else lambda _: None
    subgraph = shop.chain(first, buys("tea"), subgraph=True, interrupt_before=["n1"])

    async def calls(state):
        await asks(state)
        await subgraph.ainvoke(state)

    (question,) = (await shop.start(graph := shop.chain(subgraph if asker == "subgraph" else calls))).interrupts
    for _ in range(2):
        run = await shop.run(graph, Command(resume={question.id: True}) if by_id else YES)
        assert run.status == "paused"
        assert run.interrupts == ()
        assert shop.log == []
    assert (await shop.run(graph, None)).status == "committed"
    assert shop.log == ["tea"]


async def test_new_update_does_not_pass_a_breakpoint_that_no_call_has_returned(shop):
    command = Command(update={"notes": ["new"]})
    await shop.start(graph := shop.chain(lambda _: None, buys("tea"), interrupt_before="*"))
    with patch.object(GraphSaga, "read", side_effect=ConnectionError), pytest.raises(ConnectionError):
        await shop.run(graph, None)
    with pytest.raises(GraphRunError, match="may have stopped at a breakpoint"):
        await shop.run(graph, command)
    assert (await shop.run(graph, None)).status == "paused"
    assert shop.log == []
    assert (await shop.run(graph, command)).status == "committed"
    assert shop.log == ["tea"]


@pytest.mark.parametrize("item", ["tea", "cup"])
@pytest.mark.parametrize("stop", ["crash", "n0", "n1"])
async def test_subgraph_that_stopped_before_its_step_does_not_act_on_old_input(shop, stop, item):
    items = iter(["tea", item])
    began = asyncio.Event()

    async def hangs_once(state):
        if stop == "crash" and not began.is_set():
            began.set()
            await asyncio.Event().wait()

    async def orders(state):
        await buy(state["notes"][0])

    async def calls(state):
        await subgraph.ainvoke({"notes": [next(items)]})

    subgraph = shop.chain(hangs_once, orders, subgraph=True, interrupt_before=[stop] * (stop != "crash"))
    start = shop.start(graph := shop.chain(calls))
    await (crash(start, began) if stop == "crash" else start)
    run = await shop.run(graph, None)
    expected = ("committed", False, ["tea"]) if item == "tea" else ("compensated", True, [])
    assert (run.status, "passed other input" in str(run.error), shop.names("s")) == expected


async def test_update_is_not_lost_between_two_breakpoints_of_a_subgraph(shop):
    subgraph = shop.chain(lambda _: None, lambda _: None, subgraph=True, interrupt_before="*")

    async def calls(state):
        await subgraph.ainvoke(state)

    await shop.start(graph := shop.chain(calls))
    await shop.run(graph, Command(update={"notes": ["new"]}))
    run = await shop.run(graph, None)
    assert run.status == "compensated"
    assert "passed other input" in str(run.error)


@pytest.mark.parametrize("option", ["interrupt_before", "interrupt_after"])
@pytest.mark.parametrize("order", [(YES, YES, None), (None, YES)], ids=["answer_first", "none_first"])
async def test_answer_does_not_pass_the_breakpoint_of_a_parallel_subgraph(shop, option, order):
    subgraph = shop.chain(lambda _: None, subgraph=True, **{option: ["n0"]})

    async def calls(state):
        await subgraph.ainvoke(state)
        await buy("tea")
        if order[0] is None:
            await asks(state)

    await shop.start(graph := shop.parallel(calls, *[asks] * (order[0] is YES)))
    for given in order[:-1]:
        assert (await shop.run(graph, given)).status == "paused"
        assert shop.log == ["tea"] * (given is None)
    assert (await shop.run(graph, order[-1])).status == "committed"
    assert shop.log == ["tea"]


@pytest.mark.parametrize("given", [YES, None], ids=["answer", "none"])
async def test_call_with_the_checkpoint_id_of_its_first_try_is_a_repeat(shop, given):
    graph = shop.chain(*[asks if given else lambda _: None] * 2, interrupt_before=None if given else "*")
    await shop.start(graph)
    for status in ("paused", "committed"):
        config = (await graph.aget_state(shop.config)).config
        assert [(await shop.run(graph, given, config)).status for _ in range(2)] == [status] * 2
        with pytest.raises(GraphRunError, match="time travel"):
            await shop.run(graph, Command(resume=False), config)
    config = (await graph.aget_state(shop.config)).config
    assert [(await shop.start(graph, config=config, saga_id="t")).status for _ in range(2)] == ["paused"] * 2


@pytest.mark.parametrize("how", ["retry", "fallback"])
async def test_question_pauses_through_a_retry_or_a_fallback(shop, how):
    subgraph = shop.chain(buys("tea"), asks, subgraph=True)
    fallback = subgraph.with_fallbacks([RunnableLambda(buys("cup"))])
    graph = shop.chain(subgraph.with_retry(wait_exponential_jitter=False) if how == "retry" else fallback)
    assert [each.value for each in (await shop.start(graph)).interrupts] == ["approve?"]
    assert (await shop.run(graph, YES)).status == "committed"
    assert shop.log == ["tea"]


@pytest.mark.parametrize("checkpointer", [None, True])
async def test_resume_continues_the_subgraphs_of_the_last_retry(shop, checkpointer):
    async def orders(state):
        await buy(state["notes"][-1])

    subgraph = shop.chain(asks, orders, checkpointer=checkpointer)
    errors = [ConnectionError()]

    async def calls_twice(state):
        await subgraph.ainvoke({"notes": ["tea"]})
        if errors:
            raise errors.pop()
        await subgraph.ainvoke({"notes": ["cup"]})

    retry = RetryPolicy(initial_interval=0.01, jitter=False)
    await shop.start(graph := shop.chain(calls_twice, node_options={"retry_policy": retry}))
    assert [(await shop.run(graph, YES)).status for _ in range(2)] == ["paused", "committed"]
    assert shop.log == ["tea", "cup"]


async def test_resume_replays_the_tasks_of_the_last_retry(shop):
    items = iter(["tea", "cup", "pot"])
    errors = [ConnectionError(), ConnectionError()]

    @task
    async def choose():
        return next(items)

    async def orders(state):
        item = await choose()
        if errors:
            raise errors.pop()
        await buy(item)
        await asks(state)

    retry = RetryPolicy(initial_interval=0.01, jitter=False)
    await shop.start(graph := shop.chain(orders, node_options={"retry_policy": retry}))
    assert (await shop.run(graph, YES)).status == "committed"
    assert shop.log == ["pot"]


@pytest.mark.parametrize("pause", ["breakpoint", "question"])
async def test_approval_of_a_retry_does_not_commit_the_choice_of_its_first_try(shop, pause):
    items = iter(["tea", "cup"])
    errors = [ConnectionError()]

    async def confirms(state):
        if pause == "question":
            interrupt(state["notes"][-1])

    async def orders(state):
        if errors:
            raise errors.pop()
        await buy(state["notes"][-1])

    stops = ["n2"] * (pause == "breakpoint")
    subgraph = shop.chain(lambda _: {"notes": [next(items)]}, confirms, orders, subgraph=True, interrupt_before=stops)
    graph = shop.chain(subgraph.with_retry(retry_if_exception_type=(OSError,), wait_exponential_jitter=False))
    approval = YES if pause == "question" else None

    await shop.start(graph)
    assert (await shop.run(graph, approval)).status == "paused"

    run = await shop.run(graph, approval)
    assert run.status == "compensated"
    assert "an earlier try" in str(run.error)


async def test_subgraph_at_its_recursion_limit_is_not_taken_for_a_breakpoint(shop):
    subgraph = shop.chain(lambda _: Command(goto="n0"), subgraph=True)

    async def gives_up(state):
        with suppress(GraphRecursionError):
            await subgraph.ainvoke(state, {"recursion_limit": 2})
        await asks(state)

    await shop.start(graph := shop.chain(gives_up))
    assert (await shop.run(graph, YES)).status == "committed"
