"""A sequence inside an `AgentTool` loses its session with each run of the call, but has its effects once."""

import asyncio
from contextlib import suppress

import pytest
from google.adk.agents import LoopAgent, SequentialAgent
from google.adk.events import Event
from google.adk.models.llm_response import LlmResponse
from google.adk.tools import AgentTool
from google.adk.workflow import RetryConfig, Workflow, node

from amends import AmendsError, SagaCompensated
from amends.adk import saga_stage
from tests.sdk.adk.chat import Job, agent, effects, hooks, never, with_chat, work
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.payload_steps import PARCEL, Parcel, deliver
from tests.sdk.adk.processes import stored_session
from tests.sdk.adk.stages import Letter, Plan, letter, planner, post, stage

pytestmark = pytest.mark.slow

ORDER = ("Pipeline", {"request": "go"})


def calling(inner, times=1, name="root", **options):
    return agent(name, *[(inner.name, {"request": "go"})] * times, tool=AgentTool(inner, **options))


def mail():
    return [saga_stage(post, request=lambda state: Letter("mail"))]


@pytest.mark.parametrize("include_plugins", [True, False])
@pytest.mark.parametrize("killed_at", ["pivot", "post mail"])
@with_chat
async def test_replay_reports_the_saga_that_has_committed(chat, include_plugins, killed_at):
    await chat.seed({"plan": "of an earlier order", "job": "of an earlier order"})
    agents = [planner('{"name": "a"}'), saga_stage(work, input_key="plan", output_key="job")]
    order = chat.sequence(*agents, pivot=lambda state: work(Job("pivot")), after_commit=mail())
    hooks[killed_at] = chat.kill
    await chat.start(calling(order, include_plugins=include_plugins), True)
    assert await chat.resume() == COMMITTED
    assert effects == list(dict.fromkeys(["a", "pivot", killed_at]))
    assert chat.state["plan"] is None
    assert chat.state["job"] == {"name": "a", "size": 1}
    assert "after_commit" in chat.state["saga_after_error"]
    assert chat.responses()[-1]["result"].startswith("Saga committed")


@pytest.mark.parametrize("downtime_s", [0, 600])
@with_chat
async def test_replay_undoes_an_interrupted_saga_before_it_starts_again(chat, downtime_s):
    hooks.update(a=chat.kill, b=chat.kill)
    await chat.start(calling(chat.sequence(stage("a"), stage("b"), after_rollback=mail())), True)
    await asyncio.sleep(downtime_s)
    await chat.resume()
    assert await chat.resume() == COMMITTED
    assert effects == ["a", "undo a", "a", "b", "undo b", "undo a", "a", "b"]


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


@with_chat
async def test_replay_reports_an_effect_that_cannot_be_undone(chat):
    hooks["permanent"] = chat.kill
    await chat.start(calling(chat.sequence(stage("permanent"))), True)
    assert (await chat.resume())[0] == "compensation_failed"
    assert effects == ["permanent"]


def from_function(order):
    async def buy(tool_context):
        for _ in range(2):
            await AgentTool(order).run_async(args={"request": "go"}, tool_context=tool_context)

    return agent("root", ("buy", {}), tool=buy)


TWICE = {
    "loop": lambda order: calling(LoopAgent(name="loop", sub_agents=[order], max_iterations=2)),
    "model": lambda order: calling(calling(order, times=2, name="buyer")),
    "function": from_function,
}


@pytest.mark.parametrize("between", TWICE)
@with_chat
async def test_replay_is_refused_if_other_code_may_mean_another_order(chat, between):
    hooks["pivot"] = chat.kill
    await chat.start(TWICE[between](chat.sequence(stage("a"), pivot=lambda state: work(Job("pivot")))), True)
    with pytest.raises(AmendsError, match=r"saga pipeline-\w+ has ended as committed"):
        await chat.resume()
    assert effects == ["a", "pivot"]


@pytest.mark.parametrize(
    "root",
    [
        *TWICE.values(),
        lambda order: calling(order, times=2),
        lambda order: agent("root", [ORDER, ORDER], tool=AgentTool(order)),
    ],
)
@with_chat
async def test_each_intended_order_is_a_saga(chat, root):
    assert await chat.start(root(chat.sequence(stage("a"))), True) == COMMITTED
    assert effects == ["a", "a"]


@with_chat
async def test_retry_of_a_node_does_not_repeat_its_tool(chat):
    tool = AgentTool(chat.sequence(stage("a")))

    @node(retry_config=RetryConfig(max_attempts=2))
    async def buy(ctx):
        await tool.run_async(args={"request": "go"}, tool_context=ctx)
        raise ConnectionError

    with pytest.raises(AmendsError, match="has ended as committed"):
        await chat.start(Workflow(name="flow", edges=[("START", buy)]))
    assert effects == ["a"]


def planning_once():
    responses = [LlmResponse(), None]
    return planner('{"name": "a"}', output_schema=Plan, before_model_callback=lambda **_: responses.pop())


@pytest.mark.parametrize("times", [1, 2])
@with_chat
async def test_pivot_does_not_read_the_plan_of_an_earlier_call(chat, times):
    root = calling(chat.sequence(planning_once(), pivot=lambda state: work(Job(**state["plan"]))), times)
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
async def test_stage_gets_an_excluded_field_of_an_outer_plan(chat):
    caller = calling(chat.sequence(saga_stage(deliver, request=lambda state: state["plan"], read_only=True)))
    root = SequentialAgent(name="app", sub_agents=[planner(PARCEL, output_schema=Parcel), caller])
    assert await chat.start(root) == COMMITTED
    assert effects == ["door 7"]


@with_chat
async def test_stage_reads_what_the_calling_function_has_set(chat):
    tool = AgentTool(chat.sequence(saga_stage(work, input_key="item")))

    async def buy(name: str, tool_context):
        tool_context.state["item"] = {"name": name}
        await asyncio.sleep(1)
        await tool.run_async(args={"request": "go"}, tool_context=tool_context)

    root = agent("root", [("buy", {"name": "a"}), ("buy", {"name": "b"})], tool=buy)
    assert await chat.start(root) == COMMITTED
    assert sorted(effects) == ["a", "b"]


@with_chat
async def test_replay_starts_again_after_a_cancelled_run(chat):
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
    assert await chat.resume() == COMMITTED
    assert effects[-3:] == ["undo a", "a", "b"]


@pytest.mark.parametrize("name", ["a", "rejected"])
@with_chat
async def test_output_schema_of_the_last_agent_does_not_hide_the_outcome(chat, name):
    order = chat.sequence(
        planner(f'{{"name": "{name}"}}', output_schema=Plan),
        pivot=lambda state: work(Job(**state["plan"])),
        after_commit=letter("thanks"),
        after_rollback=letter("sorry"),
    )

    status, _ = await chat.start(calling(order))

    expected = {
        "a": ("committed", {"name": "a", "size": 1}),
        "rejected": ("compensated", {"result": "Saga compensated: no thanks"}),
    }
    assert (status, chat.responses()[-1]) == expected[name]


@pytest.mark.parametrize("cause", ["retry", "crash", "lost result"])
@pytest.mark.parametrize("again", ["go", "go on"])
@with_chat
async def test_node_that_has_forgotten_its_call_does_not_order_again(chat, cause, again):
    def fail(callback_context, llm_request):
        if effects and not failures:
            failures.append(cause)
            raise ConnectionError

    failures = [] if cause == "retry" else [cause]
    tool = AgentTool(chat.sequence(stage("a"), pivot=lambda state: work(Job("pivot"))))
    options = {"before_model_callback": fail, "retry_config": RetryConfig(exceptions=[ConnectionError])}
    buyer = agent("buyer", ORDER, repeat := ("Pipeline", {"request": again}), tool=tool, mode="single_turn", **options)
    root = Workflow(name="flow", edges=[("START", buyer)])
    if cause == "lost result":  # ADK replays a sub-agent's call, and still hides the result from its model.
        root = agent("root", ("buyer", {"request": "go"}), sub_agents=[buyer])

    with suppress(AmendsError):  # A workflow raises the refusal, and a sub-agent's parent gets it as a result.
        await chat.start(root, True, kill=never if cause == "retry" else Event.get_function_responses)
        buyer.model.calls = [repeat]
        if cause == "lost result":
            assert stored_session(chat.process.sessions.sessions).events.pop().get_function_responses()
        assert await chat.resume() == COMMITTED

    is_refused = any("may mean another order" in (each.error_message or "") for each in chat.events)
    assert effects == ["a", "pivot"]
    assert is_refused == (again != "go")


@with_chat
async def test_node_can_order_again_after_a_pause(chat):
    buyer = agent("buyer", ORDER, ORDER, ("sign", {}), ORDER, tool=AgentTool(chat.sequence(stage("a"))))
    await chat.start(Workflow(name="flow", edges=[("START", buyer)]), True)
    assert await chat.answer(0) == COMMITTED
    assert effects == ["a", "a", "sign", "a"]


@with_chat
async def test_second_call_does_not_read_what_a_tool_wrote_for_the_first(chat):
    def pick(tool_context):
        tool_context.state["item"] = {"name": "tea"}

    order = chat.sequence(agent("picker", ("pick", {}), tool=pick), saga_stage(work, input_key="item"))
    assert (await chat.start(calling(order, times=2)))[0] == "compensated"
    assert effects == ["tea"]


@with_chat
async def test_function_that_calls_the_tool_again_does_not_pass_on_the_first_orders_value(chat):
    def pick(tool_context):
        tool_context.state["item"] = {"name": "tea"}

    root = from_function(chat.sequence(agent("picker", ("pick", {}), tool=pick), saga_stage(work, input_key="item")))
    root.model.calls += [("sign", {}), ("buy", {})]
    await chat.start(root, True)
    assert (await chat.answer(0))[0] == "compensated"
    assert effects == ["tea", "sign"]
