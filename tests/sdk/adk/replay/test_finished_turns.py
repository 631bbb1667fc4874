"""A finished turn that ADK starts again does not have its effect twice."""

import pytest
from google.adk.agents import LoopAgent, SequentialAgent
from google.adk.tools import AgentTool, LongRunningFunctionTool
from google.adk.workflow import RetryConfig, Workflow

from amends.adk import saga_tool
from amends.adk._records.history import text_of
from tests.sdk.adk.apps import pending
from tests.sdk.adk.chat import agent, effects, with_chat, work
from tests.sdk.adk.custom_agents import FORMS, Coded, in_turn
from tests.sdk.adk.nesting import as_node, in_workflow
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.stages import buying

pytestmark = pytest.mark.slow
REFUSED = "ADK started tea again after it had finished: make it a sub-agent of the sequence or of a SequentialAgent"
ROLLED_BACK = (("compensated", REFUSED), ["tea", "undo tea"])
TRANSFER = ("transfer_to_agent", {"agent_name": "tea"})


def after_tea(event):
    return event.author == "tea"


@pytest.mark.parametrize("kind", ["sequential", "workflow"])
@with_chat
async def test_stage_in_the_node_of_a_tool_does_not_run_again_after_a_crash(chat, kind):
    stages = [buying("tea"), buying("cup")]
    if kind == "workflow":
        helper = Workflow(name="helper", edges=[("START", *stages)])
        expected = (COMMITTED, ["tea", "cup"])
    else:
        helper = SequentialAgent(name="helper", sub_agents=stages)
        expected = ROLLED_BACK
    await chat.start(in_workflow(chat.sequence(as_node(chat, helper))), True, kill=after_tea)
    assert (await chat.resume(), effects) == expected


@with_chat
async def test_stage_in_a_retried_node_does_not_run_again(chat):
    agents = [buying("tea"), agent("failing", ("crash", {}))]
    retry = RetryConfig(max_attempts=2, initial_delay=0.1)
    helper = SequentialAgent(name="helper", sub_agents=agents, retry_config=retry)
    assert (await chat.start(in_workflow(chat.sequence(as_node(chat, helper)))), effects) == ROLLED_BACK


@with_chat
async def test_stage_in_a_node_is_not_sent_again_after_the_outcome(chat):
    helper = SequentialAgent(name="helper", sub_agents=[buying("tea"), buying("cup")])
    await chat.start(
        in_workflow(chat.sequence(agent("first"), after_commit=[as_node(chat, helper)])), True, kill=after_tea
    )
    assert await chat.resume() == COMMITTED
    assert effects == ["tea"]
    assert REFUSED in chat.state["saga_after_error"]


@with_chat
async def test_loop_in_a_node_runs_its_stage_in_each_iteration(chat):
    helper = LoopAgent(name="helper", sub_agents=[buying("tea")], max_iterations=2)
    assert await chat.start(in_workflow(chat.sequence(as_node(chat, helper))), True) == COMMITTED
    assert effects == ["tea"] * 2


@with_chat
async def test_target_of_a_transfer_does_not_run_again_after_a_crash(chat):
    await chat.start(chat.sequence(in_turn(agent("boss", TRANSFER, sub_agents=[buying("tea")]))), True, kill=after_tea)
    assert (await chat.resume(), effects) == ROLLED_BACK


@pytest.mark.parametrize("place", [lambda sequence: sequence, in_workflow])
@with_chat
async def test_new_transfer_after_a_resume_runs_its_target_again(chat, place):
    boss = agent("boss", TRANSFER, TRANSFER, sub_agents=[buying("tea")])
    root = place(chat.sequence(LoopAgent(name="loop", sub_agents=[boss], max_iterations=2)))
    await chat.start(root, True, kill=lambda event: event.author == "boss" and event.actions.end_of_agent)
    assert await chat.resume() == COMMITTED
    assert effects == ["tea"] * 2


@pytest.mark.parametrize("again", ["tea", "cup"])
@with_chat
async def test_model_that_is_asked_again_after_its_answer_does_not_repeat_an_effect(chat, again):
    buyer = agent("buyer", "tea", tool=saga_tool(work, repeatable=True))
    await chat.start(chat.sequence(buyer), True, kill=text_of)
    buyer.model.calls.append(("work", {"name": again}))
    status, reason = await chat.resume()
    expected = ("compensated", ["tea", "undo tea"], True) if again == "tea" else ("committed", ["tea", "cup"], False)
    assert (status, effects, "again after its answer, and buyer repeats" in reason) == expected


def buying_again(way):
    """Return a model that buys tea, its call, and the model that makes the call."""
    tool = saga_tool(work, repeatable=True)
    call = ("work", {"name": "tea"})
    if way == "agent_tool":
        tool = AgentTool(buying("tea"))
        call = ("tea", {"request": "buy"})
    return agent("buyer", call, *[("sign", {})] * (way == "approval"), tool=tool), call


@pytest.mark.parametrize(
    ("way", "resumable"), [("agent_tool", True), ("approval", True), ("agent_tool", False), ("tool", False)]
)
@with_chat
async def test_effect_before_an_answer_is_not_repeated(chat, way, resumable):
    buyer, call = buying_again(way)
    await chat.start(chat.sequence(buyer), resumable, kill=text_of)
    if way == "approval":
        await chat.answer(0, kill=text_of)
    buyer.model.calls.append(call)
    status, reason = await chat.send(*["go"] * (not resumable), invocation_id=chat.events[0].invocation_id)
    assert status == "compensated"
    assert [each for each in effects if each != "sign"] == ["tea", "undo tea"]
    assert "repeats the request of step" in reason


@with_chat
async def test_text_that_only_waits_for_an_answer_does_not_forbid_a_second_effect(chat):
    buyer = agent("buyer", "tea", ("pending", {"name": "cup"}), tool=saga_tool(work, repeatable=True))
    buyer.tools.append(LongRunningFunctionTool(pending))
    await chat.start(chat.sequence(buyer), True)
    assert any(map(text_of, chat.events))
    buyer.model.calls.append(("work", {"name": "tea"}))
    assert await chat.answer(0) == COMMITTED
    assert effects == ["tea", "tea"]


@pytest.mark.parametrize("author", ["buyer", "boss"])
@with_chat
async def test_single_turn_agent_does_not_repeat_an_effect_after_its_end(chat, author):
    buyer = agent("buyer", "tea", tool=saga_tool(work, repeatable=True), mode="single_turn")
    boss = agent("boss", call := ("buyer", {"request": "buy"}), sub_agents=[buyer])

    def is_last(event):
        return event.author == author and (event.actions.end_of_agent if author == "buyer" else text_of(event))

    await chat.start(in_workflow(chat.sequence(boss)), True, kill=is_last)
    buyer.model.calls.append(("work", {"name": "tea"}))
    boss.model.calls += [call] * (author == "boss")
    assert (await chat.resume())[0] == "compensated"
    assert effects == ["tea", "undo tea"]


@with_chat
async def test_model_after_the_commit_does_not_send_again_after_its_answer(chat):
    mailer, call = buying_again("agent_tool")
    root = chat.sequence(buying("cup"), after_commit=[mailer])
    await chat.start(root, True, kill=text_of)
    mailer.model.calls.append(call)
    assert await chat.resume() == COMMITTED
    assert effects == ["cup", "tea"]
    assert chat.state["saga_after_error"] == "ADK asked buyer again after its answer, and it repeats tea"


@pytest.mark.parametrize("resume", FORMS)
@pytest.mark.parametrize("second", ["tea", "cup"])
@with_chat
async def test_step_of_a_single_turn_agent_belongs_to_a_caller_outside_sub_agents(chat, resume, second):
    def boss(item):
        buyer = agent(f"{item}_buyer", item, mode="single_turn")
        return agent(f"{item}_boss", (buyer.name, {"request": "buy"}), sub_agents=[buyer])

    bosses = {item: boss(item) for item in ("tea", "cup")}
    choices = iter(["tea", second])

    async def code(state):
        yield bosses[next(choices)]

    root = in_workflow(chat.sequence(Coded(name="router", code=code), resume=resume))
    await chat.start(root, True, kill=lambda event: event.author == "tea_boss" and event.actions.end_of_agent)
    status, _ = await chat.resume()
    expected = "committed" if second == "tea" else "compensated" if resume == "rerun" else "unproven"
    assert status == expected
    assert effects[:2] == list(dict.fromkeys(["tea", second]))
