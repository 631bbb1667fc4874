"""A saga commits only if each stage or tool that asked was approved and has run."""

import asyncio
from contextlib import suppress

import pytest
from google.adk.agents import BaseAgent, ParallelAgent, SequentialAgent
from google.adk.errors import StaleSessionError
from google.adk.workflow import Workflow
from google.genai import types

from amends import DriverReplacedError
from amends.adk import SagaSequence, saga_stage
from tests.sdk.adk.apps import Custom
from tests.sdk.adk.chat import Job, agent, effects, never, with_chat, work
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.processes import Process, answer, questions_in, stored_session
from tests.sdk.adk.stages import stage


def charge():
    return saga_stage(work, request=lambda state: Job("charge"), name="charge", require_confirmation=True)


def once(callback_context):
    if callback_context.state.get("seen"):
        return types.ModelContent("already handled")
    callback_context.state["seen"] = True
    return None


@pytest.mark.parametrize(("confirmed", "expected"), [(True, "skipped it"), (False, "declined the call of charge")])
@with_chat
async def test_stage_that_is_skipped_after_its_answer_rolls_back(chat, confirmed, expected):
    group = SequentialAgent(name="group", sub_agents=[charge()], before_agent_callback=once)
    await chat.start(chat.sequence(stage("reserve"), group, stage("ship")), True)
    status, reason = await chat.answer(0, confirmed=confirmed)
    assert status == "compensated"
    assert effects == ["reserve", "undo reserve"]
    assert expected in reason


class Quiet(BaseAgent):
    """Drops its sub-agent's events."""

    async def _run_async_impl(self, ctx):
        async for event in self.sub_agents[0].run_async(ctx):
            if event.partial:
                yield event


@with_chat
async def test_stage_whose_event_is_dropped_rolls_back(chat):
    outcome = await chat.start(chat.sequence(Quiet(name="quiet", sub_agents=[stage("a")]), stage("ship")), True)
    assert outcome == ("compensated", "quiet did not yield the event of stage work_a")
    assert effects == ["a", "undo a"]


@with_chat
async def test_decline_holds_when_the_input_has_changed(chat):
    asking = saga_stage(work, request=lambda state: Job("charge", state["size"]), require_confirmation=True)
    await chat.start(chat.sequence(asking), True, state_delta={"size": 1})
    status, _ = await chat.answer(0, confirmed=False, state_delta={"size": 2})
    assert status == "compensated"
    assert len(chat.questions) == 1
    assert effects == []


@with_chat
async def test_equal_stage_after_the_commit_needs_its_own_approval(chat):
    await chat.start(chat.sequence(charge(), after_commit=[charge()]), True)
    await chat.answer(0)
    await chat.answer(0)
    assert len(chat.questions) == 2
    assert effects == ["charge"]
    assert await chat.answer(1) == COMMITTED
    assert effects == ["charge", "charge"]


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("place", ["root", "workflow", "after_commit"])
@pytest.mark.parametrize("slow", ["first", "second"])
@with_chat
async def test_two_concurrent_approvals_commit_once(chat, place, slow):
    """The second approval arrives while the first runs. The `slow` process reaches the coordinator late."""

    async def approve(question, lag):
        process = Process(chat.rehearsal, store, lag)
        stages = [
            saga_stage(work, name=name, request=lambda _, name=name: Job(name), require_confirmation=name == "b")
            for name in "abc"
        ]
        agents = {"after_commit" if place == "after_commit" else "sub_agents": stages}
        root = SagaSequence(name="order", coordinator=process.client, **agents)
        runner = process.runner(Workflow(name="app", edges=[("START", root)]) if place == "workflow" else root, True)
        message = types.UserContent([answer(question) if question else types.Part(text="go")])
        with suppress(StaleSessionError, DriverReplacedError):
            await process.consume(runner.run_async(user_id="u", session_id="s", new_message=message), never)

    async def approve_later(question, delay):
        await asyncio.sleep(delay)
        await approve(question, 1 if slow == "second" else 0.1)

    for delay in (0.05, 0.25, 2.5, 3.5):
        store = {}
        effects.clear()
        await approve(None, 0)
        question = questions_in(stored_session(store).events)[0]
        await asyncio.gather(approve(question, 1 if slow == "first" else 0.1), approve_later(question, delay))
        await approve(question, 0)  # Both runs may have stopped.
        state = stored_session(store).state
        assert state["saga_status"] == "committed", delay
        assert state.get("saga_after_error") is None, delay
        assert effects == [*"abc"], delay


@with_chat
async def test_replaced_run_does_not_record_a_swallowed_error_as_a_result(chat):
    async def take_over(**_):
        if not taken:
            taken.append(True)
            async with chat.rehearsal.client.open(chat.state["saga_id"], name="pipeline", resume=True) as saga:
                saga.detach()

    taken = []
    only = agent("only", "a", before_tool_callback=take_over, on_tool_error_callback=lambda **_: {"ok": True})
    with pytest.raises(DriverReplacedError):
        await chat.start(chat.sequence(only), True)
    assert await chat.resume() == COMMITTED
    assert effects == ["a"]


@with_chat
async def test_run_that_is_replaced_before_its_abort_still_rolls_back(chat):
    async def take_over_and_fail(**_):
        if not taken:
            taken.append(True)
            async with chat.rehearsal.client.open(chat.state["saga_id"], name="pipeline", resume=True) as saga:
                saga.detach()
        raise RuntimeError("boom")

    taken = []
    root = chat.sequence(stage("a"), agent("only", before_agent_callback=take_over_and_fail))
    with pytest.raises(DriverReplacedError):
        await chat.start(root, True)
    assert (await chat.resume())[0] == "compensated"
    assert effects == ["a", "undo a"]


@with_chat
async def test_tool_that_a_callback_answers_after_its_approval_rolls_back(chat):
    def cached(tool, args, tool_context):
        return {"status": "cached"} if tool_context.tool_confirmation else None

    buyer = agent("buyer", "reserve", ("confirm", {"name": "charge"}), before_tool_callback=cached)
    await chat.start(chat.sequence(buyer), True)
    status, reason = await chat.answer(0)
    assert status == "compensated"
    assert "was approved, but" in reason
    assert effects == ["reserve", "undo reserve"]


@pytest.mark.parametrize("is_stage", [False, True])
@pytest.mark.parametrize("size", [100, 50])
@with_chat
async def test_approval_of_another_amount_does_not_run_the_shown_one(chat, is_stage, size):
    staged = saga_stage(work, request=lambda state: Job("a", 100), require_confirmation=True)
    await chat.start(
        chat.sequence(staged if is_stage else agent("clerk", ("confirm", {"name": "a", "size": 100}))), True
    )
    edited = answer(chat.questions[0])
    edited.function_response.response["payload"] = {"size": size, "comment": "fine"}
    status, reason = await chat.send(edited)
    expected = ("committed", ["a"], False) if size == 100 else ("compensated", [], True)
    assert (status, effects, "changes 'size'" in reason) == expected


@pytest.mark.parametrize("guard", ["callback", "agent"])
@with_chat
async def test_guard_before_the_sequence_aborts_only_that_order(chat, guard):
    reasons = ["blocked"] if guard == "callback" else []

    def block(callback_context):
        if reasons:
            callback_context.state["saga_abort"] = reasons.pop()

    screen = agent("screen", *[("cancel_order", {"reason": "blocked"})] * (guard == "agent"))
    order = chat.sequence(agent("clerk", "a"), before_agent_callback=block)
    assert await chat.start(SequentialAgent(name="app", sub_agents=[screen, order])) == ("compensated", "blocked")
    assert await chat.send("again") == ("committed", "")
    assert effects == ["a"]


@pytest.mark.parametrize("guard", ["custom", "branch"])
@with_chat
async def test_guard_counts_without_an_event_on_the_branch(chat, guard):
    order = chat.sequence(agent("clerk", "a", asks=False))

    class Screen(Custom):
        async def _run_async_impl(self, ctx):
            ctx.session.state["saga_abort"] = "blocked"
            for _ in range(2):
                async for event in order.run_async(ctx):
                    yield event

    if guard == "branch":
        checks = ParallelAgent(name="checks", sub_agents=[agent("screen", ("cancel_order", {"reason": "blocked"}))])
        root = SequentialAgent(name="app", sub_agents=[checks, ParallelAgent(name="orders", sub_agents=[order])])
    else:
        root = Screen(name="app", sub_agents=[order])

    await chat.start(root)
    assert chat.values("saga_reason")[1] == "blocked"
    assert effects == ([] if guard == "branch" else ["a"])
