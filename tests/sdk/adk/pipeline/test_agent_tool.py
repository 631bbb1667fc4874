"""A sequence inside an `AgentTool` loses its session with each run of the call, but has its effects once."""

import asyncio

import pytest
from google.adk.agents import SequentialAgent
from google.adk.events import Event
from google.adk.models.llm_response import LlmResponse
from google.adk.tools import AgentTool

from amends import AmendsError, SagaCompensated
from amends.adk import saga_stage
from amends.adk._steps import digest
from tests.sdk.adk.chat import Job, agent, effects, hooks, with_chat, work
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.stages import Letter, Plan, asking, planner, post, stage

pytestmark = pytest.mark.slow

ORDER = ("Pipeline", {"request": "go"})


def calling(inner, times=1, name="root", **options):
    return agent(name, *[(inner.name, {"request": "go"})] * times, tool=AgentTool(inner, **options))


def mail():
    return [saga_stage(post, request=lambda state: Letter("mail"))]


@pytest.mark.parametrize("killed_at", ["pivot", "post mail"])
@with_chat
async def test_replay_reports_the_saga_that_has_committed(chat, killed_at):
    await chat.seed({"plan": "of an earlier order", "job": "of an earlier order"})
    agents = [planner('{"name": "a"}'), saga_stage(work, input_key="plan", output_key="job")]
    order = chat.sequence(*agents, pivot=lambda state: work(Job("pivot")), after_commit=mail())
    hooks[killed_at] = chat.kill
    await chat.start(calling(order), True)
    assert await chat.resume() == COMMITTED
    assert effects == list(dict.fromkeys(["a", "pivot", killed_at]))
    assert chat.state["plan"] is None
    assert chat.state["job"] is None
    assert "after_commit" in chat.state["saga_after_error"]
    assert chat.responses()[-1]["result"].startswith("Saga committed")


@with_chat
async def test_replay_continues_an_interrupted_saga(chat):
    hooks.update(a=chat.kill, b=chat.kill)
    await chat.start(calling(chat.sequence(stage("a"), stage("b"), after_rollback=mail())), True)
    await chat.resume()
    assert await chat.resume() == COMMITTED
    assert effects == ["a", "b"]


@with_chat
async def test_replay_reports_a_saga_that_has_expired(chat):
    hooks["a"] = chat.kill
    await chat.start(calling(chat.sequence(stage("a"), stage("b"))), True)
    await asyncio.sleep(600)
    assert (await chat.resume())[0] == "compensated"
    assert effects == ["a", "undo a"]


@with_chat
async def test_replay_reports_the_last_saga_of_a_call_that_an_earlier_release_restarted(chat):
    await chat.start(calling(chat.sequence(stage("a"))), True, kill=Event.get_function_calls)
    event = chat.events[-1]
    call = digest("app", "u", "s", event.invocation_id, "Pipeline", event.id, event.get_function_calls()[0].id)
    async with chat.rehearsal.client.open(f"pipeline-{digest(call, 1)}", name="pipeline") as first:
        await first.abort("ADK ran the call of its AgentTool again")
    async with chat.rehearsal.client.open(f"pipeline-{digest(call, 2)}", name="pipeline") as second:
        await second.call("work", work(Job("a")))

    assert await chat.resume() == COMMITTED
    assert chat.state["saga_id"] == second.saga_id
    assert effects == ["a"]


@pytest.mark.parametrize("reraise", [False, True])
@with_chat
async def test_replay_does_not_apologize_twice(chat, reraise):
    hooks["post mail"] = chat.kill
    order = chat.sequence(stage("a"), stage("rejected"), after_rollback=mail(), reraise=reraise)
    await chat.start(calling(order), True)
    if reraise:
        with pytest.raises(SagaCompensated):
            await chat.resume()
    else:
        assert (await chat.resume())[0] == "compensated"
    assert effects == ["a", "undo a", "post mail"]


@pytest.mark.parametrize(
    "root",
    [
        lambda order: calling(order, times=2),
        lambda order: agent("root", [ORDER, ORDER], tool=AgentTool(order)),
    ],
)
@with_chat
async def test_each_intended_order_is_a_saga(chat, root):
    assert await chat.start(root(chat.sequence(stage("a"))), True) == COMMITTED
    assert effects == ["a", "a"]


@with_chat
async def test_model_that_is_asked_again_after_its_answer_cannot_repeat_the_order(chat):
    root = calling(chat.sequence(stage("a")))
    await chat.start(SequentialAgent(name="app", sub_agents=[root]), True, kill=is_answer)

    root.model.calls = [ORDER]
    with pytest.raises(AmendsError, match="again after its answer"):
        await chat.resume()
    assert effects == ["a"]

    root.model.calls = [ORDER]
    assert await chat.send("one more") == COMMITTED
    assert effects == ["a", "a"]


def is_answer(event):
    return event.content and event.content.parts[0].text is not None


@with_chat
async def test_question_rolls_back_and_blames_the_tool_rather_than_the_app(chat):
    status, reason = await chat.start(calling(chat.sequence(stage("a"), asking("b"))), True)
    assert status == "compensated"
    assert "paused inside an AgentTool" in reason
    assert effects == ["a", "undo a"]


def planning_once():
    responses = [LlmResponse(), None]
    return planner('{"name": "a"}', output_schema=Plan, before_model_callback=lambda **_: responses.pop())


@pytest.mark.parametrize("times", [1, 2])
@with_chat
async def test_pivot_does_not_read_the_plan_of_an_earlier_call(chat, times):
    root = calling(
        chat.sequence(planning_once(), agent("checker"), pivot=lambda state: work(Job(**state["plan"]))), times
    )
    status, reason = await chat.start(root)
    if times == 1:
        root.model.calls = [ORDER]
        status, reason = await chat.send("again")
    assert status == "compensated"
    assert effects == ["a"]
    assert "no agent wrote the state key 'plan'" in reason


@pytest.mark.parametrize("source", [{"input_key": "plan"}, {"request": lambda state: state["plan"]}])
@with_chat
async def test_stage_reads_only_the_plan_of_the_outer_invocation(chat, source):
    caller = calling(chat.sequence(saga_stage(work, **source)))
    assert await chat.start(SequentialAgent(name="app", sub_agents=[planning_once(), caller])) == COMMITTED
    caller.model.calls = [ORDER]
    status, reason = await chat.send("again")
    assert status == "compensated"
    assert effects == ["a"]
    assert "no agent wrote the state key 'plan'" in reason


@with_chat
async def test_replay_reports_the_rollback_of_a_cancelled_run(chat):
    errors = [ConnectionError()]
    reserved = asyncio.Event()

    async def flaky():
        await reserved.wait()
        if errors:
            raise errors.pop()

    hooks["a"] = reserved.set
    order = chat.sequence(stage("a"), stage("b"), after_rollback=mail())
    root = agent("root", [ORDER, ("flaky", {})], tool=AgentTool(order))
    root.tools.append(flaky)
    with pytest.raises(ConnectionError):
        await chat.start(SequentialAgent(name="app", sub_agents=[root]), True)
    assert (await chat.resume())[0] == "compensated"
    assert effects[-1] == "undo a"


@with_chat
async def test_second_call_does_not_read_what_a_tool_wrote_for_the_first(chat):
    def pick(tool_context):
        tool_context.state["item"] = {"name": "tea"}

    order = chat.sequence(agent("picker", ("pick", {}), tool=pick), saga_stage(work, input_key="item"))
    assert (await chat.start(calling(order, times=2)))[0] == "compensated"
    assert effects == ["tea"]
