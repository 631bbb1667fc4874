"""A saga commits only if each call that a model made has a result."""

from contextlib import aclosing

import pytest
from google.adk.agents import BaseAgent, ParallelAgent
from google.adk.events import Event

from tests.sdk.adk.chat import agent, effects, with_chat
from tests.sdk.adk.nesting import NESTINGS, holding, in_workflow
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.processes import answer
from tests.sdk.adk.stages import stage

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


@pytest.mark.parametrize("place", ["direct", "agent_tool", "outside_sub_agents"])
@pytest.mark.parametrize("patience", [1, 3])
@with_chat
async def test_parent_that_leaves_its_sub_agent_at_a_call_rolls_back(chat, place, patience):
    helper = Impatient(name="helper", sub_agents=[agent("buyer", "tea", asks=False)], patience=patience)
    outcome = await chat.start(in_workflow(chat.sequence(NESTINGS[place](chat, helper))))
    lost = ("compensated", "buyer ended before its call of work had a result")
    assert (outcome, effects) == ((lost, []) if patience == 1 else (COMMITTED, ["tea"]))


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
    inner = chat.sequence(*map(stage, "abc"), name="inner" if place == "parallel" else "helper")
    if place == "parallel":
        root = ParallelAgent(name="both", sub_agents=[inner, holding(agent("buyer", *"xyz"))])
    else:
        root = holding(NESTINGS[place](chat, inner)).clone({"name": "holder"})
    assert await chat.start(chat.sequence(root)) == COMMITTED
