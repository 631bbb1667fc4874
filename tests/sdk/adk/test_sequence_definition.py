"""A sequence matches its required tools exactly, and can be copied."""

from contextlib import suppress
from copy import deepcopy
from typing import Any

import pytest
from google.adk.agents import BaseAgent
from google.adk.tools import FunctionTool, agent_tool

from amends import StepRejected
from amends.adk import current_saga, saga_stage, saga_tool
from amends.adk._tree import ancestors
from tests.sdk.adk.chat import Job, agent, effects, note, with_chat, work
from tests.sdk.adk.nesting import router
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.stages import asking, stage

pytestmark = pytest.mark.slow


class Calling(BaseAgent):
    step_name: str = "own"
    step: Any = work

    async def _run_async_impl(self, ctx):
        await current_saga().call(self.step_name, self.step.method.with_request(Job("own")))
        return
        yield


@pytest.mark.parametrize("pauses", [False, True])
@pytest.mark.parametrize(
    ("kind", "required", "ran", "status"),
    [
        ("own", "charge", "charge_preview", "compensated"),
        ("own", "charge", "charge", "committed"),
        ("own", "charge", "charge_2", "committed"),
        ("own", "charge_card", "charge_card", "committed"),
        ("tool", "charge", "charge_preview", "compensated"),
        ("tool", "charge", "charge_2", "compensated"),
        ("tool", "ChargeCard", "charge_card", "committed"),
        pytest.param("tool", "x" * 41, "x" * 41, "committed", id="long"),
        pytest.param("tool", "x" * 41, "x" * 41 + "_preview", "compensated", id="other-long"),
        ("stage", "charge", "charge_preview", "compensated"),
        pytest.param("stage", "扣款", "预留", "compensated", id="other-non-ascii"),
    ],
)
@with_chat
async def test_required_tool_needs_its_own_step(chat, pauses, kind, required, ran, status):
    makers = {
        "own": lambda: Calling(name="clerk", step_name=ran),
        "tool": lambda: agent("clerk", (ran, {"name": "a"}), tool=saga_tool(work, name=ran)),
        "stage": lambda: saga_stage(work, name=ran, request=lambda state: Job("a")),
    }
    result = await chat.start(chat.sequence(makers[kind](), *[asking("b")] * pauses, required_tools=[required]), True)
    reason = "" if status == "committed" else f"required tools did not succeed: {required}"
    assert (await chat.answer(0) if pauses else result) == (status, reason)


def own_tool(name, *steps):
    """Return a plain tool that requests these steps. One that ends in "!" is rejected, and the tool catches that.

    A step with "log" in its name calls another method, and one with "?" is read-only. One with "~" is an effect.
    """

    async def tool() -> None:
        for step in steps:
            method = note if "log" in step else work
            job = Job("rejected" if step.endswith("!") else step)
            with suppress(StepRejected):
                if "~" in step:
                    async with current_saga().effect(step.rstrip("!~"), compensation=method) as effect:
                        effect.reject("no") if step.endswith("!") else effect.done(job)
                else:
                    await current_saga().call(step.rstrip("!?"), method(job), read_only="?" in step)

    tool.__name__ = name
    return FunctionTool(tool)


@pytest.mark.parametrize("pauses", [False, True])
@pytest.mark.parametrize(
    ("place", "tool", "required", "status"),
    [
        ("direct", ["reserve", "reserve_tea"], "reserve", "compensated"),
        ("direct", ["reserve", "reserve_tea"], "reserve_tea", "committed"),
        ("direct", ["charge", "charge_1~!", "charge_2~"], "charge", "committed"),
        ("direct", ["check", "check?"], "check", "committed"),
        ("direct", ["charge", "create_customer"], "charge", "compensated"),
        ("direct", ["charge", "charge_preview?"], "charge", "compensated"),
        ("direct", ["charge", "charge_preview?", "pay!"], "charge", "compensated"),
        ("direct", ["charge", "charge_card!", "charge_log"], "charge", "compensated"),
        ("direct", ["charge", "charge_preview?!", "charge_log"], "charge", "compensated"),
        ("direct", ["reserve"], "reserve", "compensated"),
        ("direct", ["reserve", "reserve_tea!"], "reserve", "compensated"),
        ("direct", ["charge", "charge_preview", "charge!"], "charge", "compensated"),
        ("direct", ["charge", "charge_preview", "charge_card!"], "charge", "compensated"),
        ("direct", ["charge", "charge_card~!", "charge_log~"], "charge", "compensated"),
        ("direct", ["charge", "charge_1!", "charge_declined"], "charge", "compensated"),
        ("direct", ["charge", "charge!", "charge_log"], "charge", "compensated"),
        ("direct", ["preview", "charge_preview"], "charge", "compensated"),
        ("delegated", ["reserve", "reserve_1"], "reserve", "committed"),
        ("delegated", ["reserve", "log_visit"], "helper", "compensated"),
        ("delegated", ["preview", "charge_preview"], "charge", "compensated"),
    ],
)
@with_chat
async def test_required_tool_counts_the_step_that_it_made(chat, pauses, place, tool, required, status):
    clerk = agent("clerk" if place == "direct" else "helper", (tool[0], {}), tool=own_tool(*tool))
    if place == "delegated":
        clerk = agent("clerk", ("helper", {"request": "go"}), tool=agent_tool.AgentTool(clerk))
    result = await chat.start(chat.sequence(clerk, *[asking("b")] * pauses, required_tools=[required]), True)
    reason = "" if status == "committed" else f"required tools did not succeed: {required}"
    assert (await chat.answer(0) if pauses else result) == (status, reason)


@pytest.mark.parametrize("pauses", [False, True])
@pytest.mark.parametrize("step", ["audit", "charge_audit"])
@with_chat
async def test_step_of_a_callback_does_not_replace_a_rejected_required_tool(chat, pauses, step):
    async def audit(**_):
        await current_saga().call(step, note(Job("audit")))

    charge = saga_tool(work, name="charge", abort_on_rejection=False)
    clerk = agent("clerk", ("charge", {"name": "rejected"}), tool=charge, after_tool_callback=audit)
    result = await chat.start(chat.sequence(clerk, *[asking("b")] * pauses, required_tools=["charge"]), True)
    assert (await chat.answer(0) if pauses else result) == ("compensated", "required tools did not succeed: charge")


@pytest.mark.parametrize("has_router", [False, True])
@with_chat
async def test_deep_copy_runs_with_agents_of_its_own(chat, has_router):
    agents = agent("clerk", "a"), Calling(name="own", step=work.method), Calling(name="other", step_name="other")
    order = chat.sequence(*agents, asking("b"), after_commit=[stage("c")])
    order.coordinator = chat.rehearsal.client
    root = deepcopy(router(order) if has_router else order)
    copied = root.find_agent("Pipeline")
    assert all(next(iter(ancestors(each))) is copied for each in (*copied.sub_agents, *copied.after_commit))
    await chat.start(root, True)
    assert await chat.answer(0) == COMMITTED
    assert effects == ["a", "own", "own", "b", "c"]
    assert len(order.sub_agents[0].model.calls) == 1
