"""A saga commits only if each call that a model made has a result, and no agent that a tool ran has failed."""

from contextlib import aclosing, suppress

import pytest
from google.adk.agents import BaseAgent, ParallelAgent, SequentialAgent
from google.adk.events import Event
from google.adk.workflow import RetryConfig
from google.genai import types

from tests.sdk.adk.apps import end_invocation
from tests.sdk.adk.chat import agent, effects, with_chat
from tests.sdk.adk.models import refuses
from tests.sdk.adk.nesting import DELEGATE, NESTINGS, as_node, holding, in_workflow
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.processes import answer
from tests.sdk.adk.stages import buying

pytestmark = pytest.mark.slow


class Impatient(BaseAgent):
    """Leaves its sub-agent after this many events with content."""

    patience: int

    async def _run_async_impl(self, ctx):
        seen = 0
        async with aclosing(self.sub_agents[0].run_async(ctx)) as events:
            async for event in events:
                yield event
                if (seen := seen + bool(event.content)) == self.patience:
                    break


@pytest.mark.parametrize("place", ["direct", "agent_tool", "no_plugins", "own_runner", "outside_sub_agents", "node"])
@pytest.mark.parametrize("patience", [1, 3])
@with_chat
async def test_parent_that_leaves_its_sub_agent_at_a_call_rolls_back(chat, place, patience):
    helper = Impatient(name="helper", sub_agents=[agent("buyer", "tea")], patience=patience)
    outcome = await chat.start(in_workflow(chat.sequence(NESTINGS.get(place, as_node)(chat, helper))))
    lost = ("compensated", "buyer ended before its call of work had a result")
    assert (outcome, effects) == ((lost, []) if patience == 1 else (COMMITTED, ["tea"]))


@pytest.mark.parametrize("use_sub_branch", [True, False])
@pytest.mark.parametrize(
    ("calls", "options", "reason"),
    [
        ([], {}, ""),
        ([], {"before_agent_callback": lambda **_: types.ModelContent("Cached.")}, ""),
        ([("crash", {})], {"retry_config": RetryConfig(max_attempts=2, initial_delay=0.1)}, ""),
        ([], {"before_model_callback": refuses}, "helper failed: SAFETY"),
        ([("exit_loop", {})], {}, "helper escalated"),
        ([("end_invocation", {})], {"tool": end_invocation}, "helper ended the invocation"),
    ],
)
@with_chat
async def test_failure_in_a_node_that_a_tool_runs_rolls_back(chat, use_sub_branch, calls, options, reason):
    boss = as_node(chat, agent("helper", *calls, **options), use_sub_branch=use_sub_branch)
    assert await chat.start(in_workflow(chat.sequence(boss))) == ("compensated" if reason else "committed", reason)


@with_chat
async def test_model_error_in_a_node_that_a_callback_runs_rolls_back(chat):
    async def consult(callback_context):
        await callback_context.run_node(agent("helper", before_model_callback=refuses), "go")

    root = in_workflow(chat.sequence(agent("boss", before_agent_callback=consult)))
    assert await chat.start(root, True) == ("compensated", "helper failed: SAFETY")


@with_chat
async def test_tool_can_handle_the_exception_of_its_node(chat):
    async def helper(request: str, tool_context):
        with suppress(Exception):
            await tool_context.run_node(agent("failing", ("crash", {})), request)

    root = in_workflow(chat.sequence(agent("boss", DELEGATE, tool=helper), buying("tea")))
    assert await chat.start(root, True) == COMMITTED
    assert effects == ["tea"]


@pytest.mark.parametrize("is_root", [True, False])
@with_chat
async def test_task_inside_an_agent_tool_runs_or_rolls_back(chat, is_root):
    clerk = agent("clerk", "tea", ("finish_task", {"result": "done"}), mode="task")
    lead = agent("helper" if is_root else "lead", ("clerk", DELEGATE[1]), sub_agents=[clerk])
    helper = lead if is_root else SequentialAgent(name="helper", sub_agents=[lead])
    outcome = await chat.start(chat.sequence(NESTINGS["agent_tool"](chat, helper)))
    lost = ("compensated", "lead ended before its call of clerk had a result")
    assert (outcome, effects) == ((COMMITTED, ["tea"]) if is_root else (lost, []))


@pytest.mark.parametrize("place", [lambda sequence: sequence, in_workflow])
@with_chat
async def test_response_from_the_user_is_no_result_of_an_interrupted_call(chat, place):
    await chat.start(place(chat.sequence(agent("buyer", "tea"))), True, kill=Event.get_function_calls)
    (call,) = chat.events[-1].get_function_calls()
    assert await chat.send(answer(call)) == COMMITTED
    assert effects == ["tea"]


@pytest.mark.parametrize("place", ["parallel", "agent_tool"])
@with_chat
async def test_nested_sequence_ignores_the_running_call_of_another_agent(chat, place):
    inner = chat.sequence(*map(buying, "abc"), name="inner" if place == "parallel" else "helper")
    if place == "parallel":
        root = ParallelAgent(name="both", sub_agents=[inner, holding(agent("buyer", *"xyz"))])
    else:
        root = holding(NESTINGS[place](chat, inner)).clone({"name": "holder"})
    assert await chat.start(chat.sequence(root)) == COMMITTED
