"""Only a message that is meant for a sequence starts or continues its saga."""

import pytest
from google.adk.agents import ParallelAgent, SequentialAgent
from google.adk.workflow import Workflow

from tests.sdk.adk.chat import agent, effects, with_chat
from tests.sdk.adk.nesting import router, transfer
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.stages import asking, stage

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("parent", [None, SequentialAgent, ParallelAgent])
@pytest.mark.parametrize("before", ["approved twice", "declined twice", "partly answered", "killed"])
@with_chat
async def test_chat_message_after_a_function_response_goes_to_the_router(chat, parent, before):
    questions = [("confirm", {"name": "b"}), ("confirm", {"name": "c"})]
    clerk = agent("clerk", "x", questions if before == "partly answered" else questions[0])
    order = chat.sequence(stage("a"), clerk)
    desk = router(parent(name="group", sub_agents=[order]) if parent else order, name="desk")

    def kill(event):
        return before == "killed" and event.author == "clerk" and event.get_function_responses()

    await chat.start(router(desk), True, kill=kill)
    for _ in range({"killed": 0, "partly answered": 1}.get(before, 2)):
        await chat.answer(0, confirmed=before != "declined twice")
    done = list(effects)
    desk.model.texts = ["You are welcome."]
    await chat.send("thanks")

    assert effects == done
    assert len(set(chat.values("saga_id"))) == 1
    assert desk.model.texts == []
    if before == "partly answered":
        assert await chat.answer(1) == COMMITTED
        assert effects == ["a", "x", "b", "c"]


@with_chat
async def test_router_can_start_the_next_order_after_a_repeated_answer(chat):
    root = router(chat.sequence(stage("a"), asking("b")))
    await chat.start(root, True)
    await chat.answer(0)
    await chat.answer(0)
    root.model.calls.append(transfer("Pipeline"))
    assert await chat.send("another") == ("running", "")
    assert root.model.calls == []
    assert await chat.answer(1) == COMMITTED
    assert effects == ["a", "b"] * 2


ROOTS = {
    "router": router,
    "groups": lambda *orders: router(*(ParallelAgent(name=f"{each.name}s", sub_agents=[each]) for each in orders)),
}


@pytest.mark.parametrize("root", ROOTS)
@pytest.mark.parametrize("confirmed", [True, False])
@with_chat
async def test_answer_reaches_its_sequence_although_another_has_the_same_stages(chat, root, confirmed):
    buy = chat.sequence(stage("a"), stage("b"), stage("c"), name="buy")
    await chat.start(ROOTS[root](buy, chat.sequence(stage("a"), asking("b"), asking("c"), name="rent")), True)
    await chat.answer(0)
    for _ in range(2):
        status, _ = await chat.answer(1, confirmed=confirmed)
        expected = ("committed", ["a", "b", "c"]) if confirmed else ("compensated", ["a", "b", "undo b", "undo a"])
        assert (status, effects) == expected


@with_chat
async def test_answer_reaches_an_ordinary_agent_with_the_name_of_a_stage(chat):
    await chat.start(router(chat.sequence(stage("never")), agent("work_never", ("sign", {}))), True)
    assert await chat.answer(0) == (None, None)
    assert effects == ["sign"]


@with_chat
async def test_question_whose_answer_would_reach_an_ordinary_agent_rolls_back(chat):
    status, reason = await chat.start(router(agent("work_never"), chat.sequence(asking("never"))), True)
    assert status == "compensated"
    assert "rename one of them" in reason


@with_chat
async def test_peer_transfers_to_the_sequence_in_a_later_turn(chat):
    desk = agent("desk")
    await chat.start(router(chat.sequence(stage("a"), asking("b")), desk), True)
    desk.model.calls.append(transfer("Pipeline"))
    await chat.send("buy it")
    assert await chat.answer(0) == COMMITTED
    assert effects == ["a", "b"]


@with_chat
async def test_parallel_sequences_behind_a_transfer_get_their_own_answers(chat):
    orders = [chat.sequence(asking(name), name=name) for name in "ab"]
    await chat.start(router(ParallelAgent(name="both", sub_agents=orders)), True)
    await chat.answer(0, 1)
    assert sorted(effects) == ["a", "b"]
    assert chat.values("saga_status").count("committed") == 2


@with_chat
async def test_adk_itself_does_not_continue_a_group_behind_a_transfer(chat):
    group = SequentialAgent(name="group", sub_agents=[agent("first", ("sign", {})), agent("second")])
    await chat.start(router(group), True)
    await chat.answer(0)
    assert effects == ["sign"]
    assert group.sub_agents[1].model.requests == []


@with_chat
async def test_router_does_not_inherit_a_branch_inside_the_sequence(chat):
    both = ParallelAgent(
        name="both", sub_agents=[asking("a"), agent("clerk", [("confirm", {"name": x}) for x in "bc"])]
    )
    root = router(chat.sequence(both))

    await chat.start(root, True)
    await chat.answer(2)
    root.model.calls.append(transfer("Pipeline"))
    await chat.send("another")

    assert {each.branch for each in chat.events if each.author == "router"} == {None}
    assert await chat.answer(3) == COMMITTED
    assert await chat.answer(0, 1) == COMMITTED
    assert sorted(effects) == ["a", "a", "b", "c"]


@with_chat
async def test_chat_router_in_a_workflow_continues_its_saga_after_a_crash(chat):
    def after(ctx):
        effects.append(ctx.state["saga_status"])

    desk = router(order := chat.sequence(stage("a"), agent("clerk", "b")))
    desk.mode = "chat"
    chat.root = desk
    chat.resumable = True
    build = chat.runner

    def runner():
        build()
        chat.root = Workflow(name="flow", edges=[("START", desk, after)])  # It copies the sequence with its client.
        return chat.process.runner(chat.root, True)

    chat.runner = runner
    await chat.send("go", kill=lambda event: event.author == order.sub_agents[0].name)
    assert await chat.resume() == COMMITTED
    assert effects == ["a", "b", "committed"]


@with_chat
async def test_answer_to_a_parallel_agent_below_a_router_ends_on_the_sequences_branch(chat):
    both = ParallelAgent(name="both", sub_agents=[stage("a"), agent("clerk", ("confirm", {"name": "b"}))])
    await chat.start(router(chat.sequence(both, stage("c"), after_commit=[stage("d")])), True)
    assert await chat.answer(0) == COMMITTED
    assert effects == [*"abcd"]
    assert {each.branch for each in chat.events if each.author in ("Pipeline", "work_c", "work_d")} == {None}
