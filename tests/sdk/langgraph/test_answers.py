"""An answer reaches the question that it was given for, and no other."""

from dataclasses import dataclass
from fractions import Fraction
from itertools import count
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.messages import AIMessage
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import tool
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.func import task
from langgraph.graph import START, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, RetryPolicy, Send, interrupt
from pydantic import BaseModel, PlainSerializer

from amends.langgraph import GraphRunError
from tests.sdk.langgraph.nodes import YES, State, asks, asks_twice, buy, buys
from tests.support.waiting import pause

pytestmark = pytest.mark.slow


@dataclass
class Keep:
    sku: str


class Basket(TypedDict):
    notes: list


class Refund(Keep):
    pass


class Quote(BaseModel):
    total: Annotated[Any, PlainSerializer(str)]


class Discount(Quote):
    pass


def questions(run):
    return [each.value for each in run.interrupts]


@pytest.mark.parametrize("nested", [False, True])
async def test_answer_to_a_skipped_question_does_not_approve_the_next(shop, nested):
    undecided = [True]
    graph = shop.chain(lambda _: interrupt("wrap?") if undecided and undecided.pop() else None, asks, subgraph=nested)
    await shop.start(graph := shop.chain(graph) if nested else graph)
    assert questions(await shop.run(graph, YES)) == ["approve?"]


@pytest.mark.parametrize("nested", [False, True])
async def test_refusal_that_a_restarted_node_does_not_ask_for_rolls_back(shop, nested):
    undecided = [True]

    async def asks_once(state):
        if undecided and undecided.pop():
            await (shop.chain(asks, subgraph=True).ainvoke(state) if nested else asks(state))

    await shop.start(graph := shop.chain(asks_once, buys("tea")))
    run = await shop.run(graph, Command(resume=False))
    assert run.status == "compensated"
    assert "n0 restarted and did not ask again" in str(run.error)
    assert shop.log == []


async def test_retried_node_gets_the_answer_as_it_was_given(shop):
    errors = [ConnectionError()]

    async def flaky(state):
        item = interrupt("items?").pop()
        if errors:
            raise errors.pop()
        await buy(item)

    retry = RetryPolicy(initial_interval=0.01, jitter=False)
    await shop.start(graph := shop.chain(flaky, node_options={"retry_policy": retry}))
    assert (await shop.run(graph, Command(resume=["cup", "tea"]))).status == "committed"
    assert shop.log == ["tea"]


class NonceCipher:
    """Like AES with a nonce, it never gives the same output twice."""

    nonces = count()

    def encrypt(self, plaintext):
        return "nonce", next(self.nonces).to_bytes(8) + plaintext[::-1]

    def decrypt(self, name, ciphertext):
        return ciphertext[8:][::-1]


async def test_answer_reaches_its_question_in_an_encrypted_checkpointer(shop):
    shop.saver.serde = EncryptedSerializer(NonceCipher())
    await shop.start(graph := shop.chain(asks, buys("tea")))
    assert (await shop.run(graph, YES)).status == "committed"
    assert len(shop.log) == 1


async def test_answers_follow_their_questions_when_the_order_changes(shop):
    orders = iter([["tea", "car"], ["car", "tea"], ["car", "tea"]])

    async def basket(state):
        for item in next(orders):
            if interrupt(item):
                await buy(item)

    await shop.start(graph := shop.chain(basket))
    assert questions(await shop.run(graph, YES)) == ["car"]
    assert shop.log == []
    assert (await shop.run(graph, Command(resume=False))).status == "committed"
    assert shop.log == ["tea"]


async def test_changed_question_is_asked_again_but_not_forever(shop):
    prices = count()
    graph = shop.chain(lambda _: interrupt(next(prices)), buys("tea"))
    (outdated,) = (await shop.start(graph)).interrupts
    await shop.run(graph, None)
    with pytest.raises(GraphRunError, match="no interrupt waits"):
        await shop.run(graph, Command(resume={outdated.id: True}))
    assert [questions(await shop.run(graph, YES)) for _ in range(2)] == [[2], [3]]
    run = await shop.run(graph, YES)
    assert run.status == "compensated"
    assert "another question at each restart" in str(run.error)
    assert shop.log == []


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("100?", "120?"),
        (Keep("tea"), Refund("tea")),
        (Quote(total=1), Discount(total=1)),
        (Quote(total=Fraction(1)), Quote(total=Fraction(90))),
    ],
    ids=["text", "dataclass", "model", "field_serializer"],
)
async def test_question_that_changes_once_commits_after_its_new_answer(shop, first, second):
    versions = iter([first, second, second])
    await shop.start(graph := shop.chain(lambda _: {"notes": [interrupt(next(versions))]}))
    assert (await shop.run(graph, Command(resume="old"))).status == "paused"
    run = await shop.run(graph, Command(resume="new"))
    assert run.status == "committed"
    assert run.values["notes"] == ["new"]


async def test_answer_of_another_class_is_a_different_answer(shop):
    (question,) = (await shop.start(graph := shop.chain(asks_twice))).interrupts
    await shop.run(graph, Command(resume={question.id: Quote(total=Fraction(1))}))
    with pytest.raises(GraphRunError, match="another run has answered it"):
        await shop.run(graph, Command(resume={question.id: Discount(total=Fraction(1))}))


@pytest.mark.parametrize(("second", "status"), [("yes", "committed"), ("no", "compensated")])
@pytest.mark.parametrize("nested", [False, True])
async def test_question_that_a_retry_repeats_needs_an_equal_answer(shop, second, status, nested):
    errors = [ConnectionError()]

    async def flaky(state):
        interrupt("approve?")
        if errors:
            raise errors.pop()

    node = shop.chain(flaky, subgraph=True) if nested else RunnableLambda(flaky)
    node = node.with_retry(retry_if_exception_type=(ConnectionError,), wait_exponential_jitter=False)
    await shop.start(graph := shop.chain(node))
    await shop.run(graph, Command(resume="yes"))
    assert (await shop.run(graph, Command(resume=second))).status == status


@pytest.mark.parametrize(
    ("how", "first", "second"),
    [("subgraph", 100, 100), ("subgraph", 100, 9000), ("task", 100, 100), ("task", 100, 9000), ("task", min, max)],
)
async def test_approval_is_not_reused_for_other_input(shop, how, first, second):
    prices = iter([first, first, second])
    approve = task(asks) if how == "task" else shop.chain(asks, subgraph=True).ainvoke

    async def charges(state):
        await approve({"notes": [next(prices)]})
        interrupt("ship today?")
        await buy("tea")

    await shop.start(graph := shop.chain(charges))
    await shop.run(graph, YES)
    run = await shop.run(graph, YES)
    expected = ("committed", False, ["tea"]) if first == second else ("compensated", True, [])
    assert (run.status, "passed other input" in str(run.error), shop.log) == expected


@pytest.mark.parametrize("checkpointer", [None, True])
async def test_update_that_a_paused_subgraph_node_would_ignore_is_refused(shop, checkpointer):
    subgraph = StateGraph(Basket).add_node("ask", lambda _: {"notes": [interrupt("approve?")]}).add_edge(START, "ask")
    await shop.start(graph := shop.chain(subgraph.compile(checkpointer)))
    for command in (Command(resume=True, update={"notes": ["new"]}), Command(update=[("notes", ["new"])])):
        with pytest.raises(GraphRunError, match="own copy of notes"):
            await shop.run(graph, command)
    run = await shop.run(graph, Command(resume="yes", update={"messages": ["signed"]}))
    assert run.status == "committed"
    assert run.values["notes"] == ["yes"]
    assert run.values["messages"][0].content == "signed"


@pytest.mark.parametrize("blocking", [False, True])
async def test_tool_calls_keep_their_own_answers_in_any_order(shop, blocking):
    order = ["tea", "car", "cup"]
    asked = []

    def decide(item: str):
        """Ask for approval."""
        asked.append(item)
        return item if interrupt(item) else "declined"

    async def decide_in_order(item: str):
        """Ask for approval after the earlier calls."""
        while order.index(item) > len(asked):
            await pause()
        return decide(item)

    graph = shop.chain(ToolNode([tool("decide")(decide if blocking else decide_in_order)]))
    calls = [{"name": "decide", "args": {"item": item}, "id": item} for item in order]

    run = await shop.run(graph, {"messages": [AIMessage("", tool_calls=calls)]})
    for _ in range(3):
        (question,) = run.interrupts
        order[:2] = ["car", "tea"] if question.value == "cup" else order[:2]
        while len(asked) < 3:
            await pause()
        asked.clear()
        run = await shop.run(graph, Command(resume={question.id: question.value != "car"}))

    assert run.status == "committed"
    assert [each.content for each in run.values["messages"][1:]] == ["tea", "declined", "cup"]


@pytest.mark.parametrize(("second", "log"), [("tea", ["tea"]), ("car", [])])
async def test_restarted_tool_call_keeps_its_answer_unless_its_arguments_change(shop, second, log):
    calls = enumerate(["tea", second], 1)

    @tool
    async def pay(item: str):
        """Pay for an approved item."""
        await asks({})
        await buy(item)

    async def agent(state):
        number, item = next(calls)
        await pay.ainvoke({"type": "tool_call", "name": "pay", "args": {"item": item}, "id": str(number)})

    await shop.start(graph := shop.chain(agent))
    assert (await shop.run(graph, YES)).status == ("committed" if log else "paused")
    assert shop.log == log


async def test_parallel_calls_of_a_subgraph_with_its_own_state_roll_back(shop):
    builder = StateGraph(State).add_node("sub", shop.chain(asks, checkpointer=True))
    run = await shop.start(builder.add_conditional_edges(START, lambda _: [Send("sub", {})] * 2).compile(shop.saver))
    assert run.status == "compensated"
    assert "checkpointer=True" in str(run.error)


async def test_subgraph_that_a_node_invokes_twice_needs_two_answers(shop):
    async def twice(state):
        for _ in range(2):
            await shop.chain(asks, subgraph=True).ainvoke(state)

    await shop.start(graph := shop.chain(twice))
    assert [(await shop.run(graph, YES)).status for _ in range(2)] == ["paused", "committed"]


@pytest.mark.parametrize("checkpointer", [None, True])
async def test_plain_answer_that_a_node_gives_its_subgraph_is_not_reused(shop, checkpointer):
    inputs = iter([{}, YES, {}])
    subgraphs = [shop.chain(asks_twice, checkpointer=checkpointer)]

    async def resumes(state):
        await subgraphs[0].ainvoke(next(inputs))

    await shop.start(graph := shop.chain(resumes, buys("tea")))
    assert questions(await shop.run(graph, None)) == ["second"]
    run = await shop.run(graph, None)
    assert run.status == "compensated"
    assert "would reuse" in str(run.error)
    assert shop.log == []


@pytest.mark.parametrize("nested", [False, True])
async def test_error_handler_asks_and_continues(shop, nested):
    def handler(state):
        asks_twice(state)
        return Command(goto="cup")

    builder = StateGraph(State).add_node("tea", buys("tea", "sold-out"), error_handler=handler)
    graph = builder.add_node("cup", buys("cup")).add_edge(START, "tea").compile(None if nested else shop.saver)
    assert questions(await shop.start(graph := shop.chain(graph) if nested else graph)) == ["first"]
    assert questions(await shop.run(graph, YES)) == ["second"]
    assert (await shop.run(graph, YES)).status == "committed"
    assert shop.names("s") == ["cup"]


async def test_question_of_a_nested_task_is_listed_once(shop):
    async def middle(state):
        await task(asks)(state)

    async def outer(state):
        await task(middle)(state)

    graph = shop.chain(shop.chain(outer, subgraph=True))
    assert questions(await shop.start(graph)) == ["approve?"]
    assert (await shop.run(graph, YES)).status == "committed"


@pytest.mark.parametrize("where", ["node", "subgraph", "skipped_subgraph", "task"])
@pytest.mark.parametrize(("given", "log"), [(YES, ["tea"]), (Command(resume=False), []), (None, ["tea"])])
async def test_question_stays_pending_when_another_is_answered(shop, where, given, log):
    risks = [True]

    async def fraud(state):
        interrupt("fraud?")

    async def checks(state):
        if risks and risks.pop():
            await (shop.chain(fraud, subgraph=True).ainvoke if where == "skipped_subgraph" else fraud)(state)

    async def calls(state):
        await task(checks)(state)

    node = {"subgraph": shop.chain(checks, subgraph=True), "task": calls}.get(where, checks)
    builder = StateGraph(State).add_node(asks).add_node("checks", node).add_node("pay", buys("tea"))
    builder.add_edge(START, "asks").add_edge(START, "checks").add_edge(["asks", "checks"], "pay")

    run = await shop.start(graph := builder.compile(shop.saver))
    pending = {each.value: each for each in run.interrupts}
    run = await shop.run(graph, Command(resume={pending["approve?"].id: True}))

    assert run.interrupts == (pending["fraud?"],)
    assert shop.log == []
    assert (await shop.run(graph, given)).status == ("committed" if log else "compensated")
    assert shop.log == log


async def test_handled_error_does_not_withdraw_a_pending_question(shop):
    risks = [True]
    builder = StateGraph(State).add_node(asks).add_edge(START, "asks").add_edge(START, "checks")
    builder.add_node("checks", lambda _: risks.pop() and interrupt("fraud?"), error_handler=lambda _: None)
    run = await shop.start(graph := builder.compile(shop.saver))
    pending = {each.value: each.id for each in run.interrupts}
    assert (await shop.run(graph, Command(resume={pending["approve?"]: True}))).status == "compensated"
