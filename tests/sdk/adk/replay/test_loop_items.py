"""Each item of a custom agent's loop has its effects once, or the outcome says that it did not."""

import pytest
from google.adk.agents import LlmAgent, LoopAgent, ParallelAgent, SequentialAgent
from google.adk.tools import FunctionTool

from amends.adk import saga_stage, saga_tool
from tests.sdk.adk.chat import Job, agent, effects, hooks, with_chat, work
from tests.sdk.adk.custom_agents import FORMS, Coded, buy
from tests.sdk.adk.loops import filling, finish, looping, stage, worker
from tests.sdk.adk.models import Reader
from tests.sdk.adk.outcomes import COMMITTED, UNPROVEN, is_refused, is_rolled_back

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", ["sequential", "loop", "parallel", "parallel with code"])
@pytest.mark.parametrize(("crash", "resume"), [("", True), ("b", "rerun")])
@with_chat
async def test_each_agent_of_a_group_runs_for_each_item(chat, kind, crash, resume):
    async def code(state):
        yield {"seen": True}

    stages = [saga_stage(work, name=name, request=lambda state, name=name: Job(state["item"] + name)) for name in "xy"]
    stages += [Coded(name="code", code=code)] * ("code" in kind)
    group = {"sequential": SequentialAgent, "loop": LoopAgent}.get(kind, ParallelAgent)
    child = group(name="group", sub_agents=stages, **{"max_iterations": 1} if kind == "loop" else {})
    outcome = await finish(chat, chat.sequence(looping(child, []), resume=resume), crash)
    assert outcome == COMMITTED
    assert sorted(effects) == ["ax", "ay", "bx", "by", "cx", "cy"]


@pytest.mark.parametrize("gives", ["item", ""])
@pytest.mark.parametrize("midway", [True, False])
@pytest.mark.parametrize(("crash", "resume"), [("b", True), ("b", "rerun"), ("", True)])
@with_chat
async def test_loop_after_the_commit_sends_each_message_once(chat, gives, midway, crash, resume):
    current = []
    mailer = looping(stage(current, require_confirmation=not crash), current, gives=gives, midway=midway)
    root = chat.sequence(agent("only"), after_commit=[mailer], resume=resume)
    assert await finish(chat, root, crash) == COMMITTED
    assert effects == [*"abc"]
    error = chat.state.get("saga_after_error")
    is_guess = resume is True and not midway
    assert 'resume="rerun"' in error if is_guess else error is None
    assert len(chat.questions) == (0 if crash else 3)


@with_chat
async def test_message_that_may_differ_only_by_a_time_is_not_sent_again(chat):
    current = []
    mailer = looping(stage(current), current, gives="", orders=[["at 10:00"], ["at 10:01"]])
    outcome = await finish(chat, chat.sequence(agent("only"), after_commit=[mailer]), "at 10:00")
    assert outcome == COMMITTED
    assert effects == ["at 10:00"]
    assert "only digits differ" in chat.state["saga_after_error"]


@pytest.mark.parametrize(("resumable", "crash"), [(False, ""), (True, ""), (True, "a")])
@with_chat
async def test_argument_that_a_callback_sets_makes_a_new_step_in_another_turn(chat, resumable, crash):
    root = chat.sequence(looping(filling(lambda state: state["item"]), [], midway=True))
    assert await finish(chat, root, crash, resumable) == (UNPROVEN if crash else COMMITTED)
    assert effects == [*"abc"]


@pytest.mark.parametrize("is_generated", [False, True])
@with_chat
async def test_retry_does_not_take_a_generated_argument_for_a_new_item(chat, is_generated):
    hooks["crash a"] = chat.kill
    await chat.start(
        chat.sequence(looping(filling(lambda state: str(len(effects)) if is_generated else state["item"]), []))
    )
    status, reason = await chat.send("go", invocation_id=chat.events[0].invocation_id)
    assert (status, effects) == (("compensated", ["0", "undo 0"]) if is_generated else ("committed", [*"abc"]))
    assert ("only a callback's values differ" in reason) == is_generated


@pytest.mark.parametrize("way", ["function", "callback", "stage"])
@with_chat
async def test_position_does_not_identify_an_item(chat, way):
    current = []
    root = chat.sequence(looping(worker(current, way), current, gives="position", midway=True, orders=["abcd"]))
    outcome = await finish(chat, root, "b")
    assert is_rolled_back(outcome) if way == "stage" else (outcome, effects) == (UNPROVEN, [*"abcd"])


@pytest.mark.parametrize("way", ["function", "callback", "stage"])
@with_chat
async def test_items_in_another_order_are_not_skipped(chat, way):
    current = []
    root = chat.sequence(looping(worker(current, way), current, gives="", orders=["abc", "cab"]), resume="rerun")
    outcome = await finish(chat, root, "a")
    assert is_rolled_back(outcome)


@pytest.mark.parametrize(("changing", "resume"), [("10:0{}", "rerun"), ("{} left", "rerun"), ("{} left", True)])
@with_chat
async def test_instruction_that_changes_by_itself_buys_twice_only_as_unproven(chat, changing, resume):
    def instruction(context):
        return f"Buy {context.state['item']}. {changing.format(len(effects))}"

    child = LlmAgent(name="worker", model=Reader(), instruction=instruction, tools=[saga_tool(work, repeatable=True)])
    outcome = await finish(chat, chat.sequence(looping(child, []), resume=resume), "b")
    assert (outcome, effects) == ((UNPROVEN, [*"ababc"]) if resume is True else (COMMITTED, [*"abc"]))


@pytest.mark.parametrize(("resumable", "crash"), [(False, ""), (True, ""), (True, "a")])
@pytest.mark.parametrize("midway", [True, False])
@with_chat
async def test_stage_whose_events_are_dropped_does_not_replay_another_item(chat, resumable, crash, midway):
    current = []
    buyer = looping(stage(current), current, gives="", midway=midway, forwards=lambda event: event.content)
    outcome = await finish(chat, chat.sequence(buyer), crash, resumable)
    expected = UNPROVEN if crash else COMMITTED
    assert is_rolled_back(outcome) if crash and midway else (outcome, effects) == (expected, [*"abc"])


@pytest.mark.parametrize("resume", FORMS)
@with_chat
async def test_confirmed_tool_that_reads_a_variable_does_not_ask_forever(chat, resume):
    current = []

    async def buy_current():
        await buy(current[-1])

    tool = FunctionTool(buy_current, require_confirmation=True)
    child = LlmAgent(name="worker", model=Reader(first="buy_current"), tools=[tool])
    outcome = await finish(chat, chat.sequence(looping(child, current, gives=""), resume=resume))
    assert is_refused(outcome) if resume is True else (outcome, effects) == (UNPROVEN, [*"abc"])
