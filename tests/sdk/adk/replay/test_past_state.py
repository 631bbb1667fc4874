"""A custom agent that starts again sees what its first run saw, and reaches the point where it stopped."""

import json
from itertools import count

import pytest
from google.adk.agents import BaseAgent, LlmAgent, LoopAgent, ParallelAgent, SequentialAgent
from google.adk.tools import FunctionTool
from google.genai import types

from amends.adk import saga_stage, saga_tool
from tests.sdk.adk.apps import login
from tests.sdk.adk.chat import Job, agent, effects, hooks, sign, with_chat, work
from tests.sdk.adk.custom_agents import AFTER_A_SKIP, FORMS, Coded, in_turn
from tests.sdk.adk.loops import finish, may_crash, worker
from tests.sdk.adk.models import Reader
from tests.sdk.adk.outcomes import COMMITTED, UNPROVEN, is_rolled_back
from tests.sdk.adk.payload_steps import Bill, capture, hold, settle_bill
from tests.sdk.adk.stages import buying, pause, writer

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("resume", "shows_item"), [(True, True), ("rerun", True), (True, False)])
@with_chat
async def test_loop_reads_the_output_of_each_skipped_turn(chat, resume, shows_item):
    current = []

    async def code(state):
        names = []
        for item in "abc":
            current.append(item)
            yield {"item": item if shows_item else ""}
            yield "work"
            names.append(state["result"]["name"])
        yield {"names": names}

    hooks["c"] = chat.kill
    child = saga_stage(work, request=lambda state: Job(current[-1]), output_key="result")
    status, _ = await finish(chat, chat.sequence(Coded(name="buyer", code=code, sub_agents=[child]), resume=resume))
    assert status == AFTER_A_SKIP[resume][0]
    assert chat.state["names"] == [*"abc"]


@with_chat
async def test_stage_does_not_read_the_plan_of_a_later_item(chat):
    async def code(state):
        for item in "ab":
            for each in ({"item": item}, "planner", "work"):
                yield each

    children = [writer("planner", lambda: json.dumps({"name": chat.state["item"]})), saga_stage(work, input_key="plan")]
    hooks["b"] = chat.kill
    outcome = await finish(chat, chat.sequence(Coded(name="buyer", code=code, sub_agents=children)))
    assert outcome == UNPROVEN
    assert effects == [*"ab"]


@pytest.mark.parametrize("reset", [{}, {"held": None}])
@with_chat
async def test_skipped_turn_keeps_its_own_secret(chat, reset):
    async def code(state):
        for item in "ab":
            for each in ({"item": item, **reset}, "hold", "capture"):
                yield each

    holding = saga_stage(hold, request=lambda state: Job(state["item"]), output_key="held", read_only=True)
    hooks["held token-b"] = chat.kill
    children = [holding, saga_stage(capture, input_key="held", compensation=capture)]
    outcome = await finish(chat, chat.sequence(Coded(name="buyer", code=code, sub_agents=children)))
    assert outcome == UNPROVEN
    assert effects == ["held token-a", "held token-b"]


@with_chat
async def test_skipped_planner_does_not_undo_a_correction(chat):
    async def code(state):
        yield "planner"
        if not state.get("checked"):
            yield {"checked": True, "plan": "corrected"}
        yield "asking"
        effects.append(state["plan"])

    buyer = Coded(name="buyer", code=code, sub_agents=[writer("planner", lambda: "first"), pause()])
    assert await finish(chat, chat.sequence(buyer)) == UNPROVEN
    assert effects[-1] == "corrected"


@pytest.mark.parametrize("how", ["reset", "reset in a group", "assigned", "extended", "revised", "revised in a group"])
@pytest.mark.parametrize("resume", FORMS)
@with_chat
async def test_restarted_code_that_shares_an_output_key_reads_the_same_values(chat, resume, how):
    planner = writer("planner", lambda: "first")
    asking = pause()
    reviser = writer("reviser", lambda: "second")
    children = [planner, *[reviser] * ("revised" in how), asking]
    seen = []
    if "group" in how:
        children[-2:] = [SequentialAgent(name="group", sub_agents=children[-2:])]

    async def code(state):
        if "reset" in how:
            yield {"plan": ""}
        elif how == "assigned":
            state["plan"] = ""
        yield children[0]
        seen.append(state["plan"])
        if how == "extended":
            yield {"plan": seen[-1] + "!"}
        for each in children[1:]:
            yield each

    last = saga_stage(work, request=lambda state: Job(state["plan"]))
    root = chat.sequence(Coded(name="buyer", code=code, sub_agents=children), last, resume=resume)
    final = "second" if "revised" in how else "first!" if how == "extended" else "first"
    expected = UNPROVEN if "group" in how and resume is True else COMMITTED  # The group's turn was unfinished.
    assert await finish(chat, root) == expected
    assert seen == ["first", "first"]
    assert effects == [final]
    assert chat.state["plan"] == final


@with_chat
async def test_loop_that_resets_each_plan_gives_its_stage_the_validated_plan(chat):
    async def code(state):
        for price in (1, 2):
            for each in ({"price": price, "plan": None}, "planner", "settle_bill"):
                yield each

    planner = writer("planner", lambda: json.dumps({"price": chat.state["price"]}), output_schema=Bill)
    paying = saga_stage(settle_bill, input_key="plan", read_only=True, require_confirmation=True)
    root = chat.sequence(Coded(name="buyer", code=code, sub_agents=[planner, paying]), resume="rerun")
    assert await finish(chat, root) == COMMITTED
    assert effects == [(100, 10), (200, 10)]


@with_chat
async def test_reset_does_not_lose_the_output_of_an_unfinished_turn(chat):
    async def code(state):
        yield {"bought": None}
        yield "worker"

    child = agent("worker", "a", ("confirm", {"name": "b"}), tool=saga_tool(work, output_key="bought"))
    root = chat.sequence(Coded(name="buyer", code=code, sub_agents=[child]), resume="rerun")
    assert await finish(chat, root) == COMMITTED
    assert effects == [*"ab"]
    assert chat.state["bought"]["name"] == "a"


@pytest.mark.parametrize("how", ["corrected", "reset and corrected", "revised", "temporary"])
@with_chat
async def test_output_that_restarted_code_cannot_read_is_unproven(chat, caplog, how):
    planner = writer("planner", lambda: "first")
    reviser = writer("reviser", lambda: "second")
    key = planner.output_key = "temp:plan" if how == "temporary" else "plan"

    async def code(state):
        if "reset" in how:
            yield {"plan": ""}
        yield planner
        if how != "temporary" and not state.get("checked"):
            yield reviser if how == "revised" else {"plan": "corrected"}
            yield {"checked": True}
        yield "asking"

    buyer = Coded(name="buyer", code=code, sub_agents=[planner, reviser, pause()])
    assert await finish(chat, chat.sequence(buyer, resume="rerun")) == UNPROVEN
    assert f"{key!r} lacks the value" in caplog.text


class EventReader(BaseAgent):
    """Reads its first sub-agent's answer from the events, and uses it after the second has asked."""

    async def _run_async_impl(self, ctx):
        answer = None
        for child in self.sub_agents:
            async for event in child.run_async(ctx):
                if event.author == "planner" and event.is_final_response() and event.content:
                    answer = event.content.parts[0].text
                yield event
        effects.append(answer)


@pytest.mark.parametrize("output_key", ["plan", None])
@pytest.mark.parametrize("resume", FORMS)
@with_chat
async def test_skipped_turn_repeats_its_text_for_its_parent_only(chat, resume, output_key):
    drafts = count()
    planner = writer("planner", lambda: f"draft {next(drafts)}")
    planner.output_key = output_key
    reader = EventReader(name="reader", sub_agents=[planner, pause()])
    assert await finish(chat, chat.sequence(reader, resume=resume)) == COMMITTED
    assert effects[-1] == "draft 0"


@pytest.mark.parametrize("resume", FORMS)
@pytest.mark.parametrize("place", ["text", "state"])
@with_chat
async def test_numbered_text_does_not_identify_an_item(chat, resume, place):
    current = []
    done = set()

    async def code(state):
        for number, item in enumerate([each for each in "abcd" if each not in done], 1):
            current.append(item)
            yield types.ModelContent(f"item {number}") if place == "text" else {"progress": [f"item {number} of many"]}
            yield "worker"
            done.add(item)
            await may_crash(item)

    hooks["b"] = chat.kill
    buyer = Coded(name="buyer", code=code, sub_agents=[worker(current, "function")])
    assert await finish(chat, chat.sequence(buyer, resume=resume)) == UNPROVEN


@with_chat
async def test_approval_does_not_repeat_the_revisions_of_a_draft(chat):
    drafts = count()
    loop = LoopAgent(name="loop", max_iterations=2, sub_agents=[writer("reviser", lambda: f"draft {next(drafts)}")])
    publish = saga_stage(work, request=lambda state: Job(state["plan"]), require_confirmation=True)
    assert await finish(chat, chat.sequence(in_turn(loop, publish))) == COMMITTED
    assert effects == ["draft 1"]


@with_chat
async def test_planner_that_runs_after_each_approval_rolls_back(chat):
    drafts = count()
    planner = writer("planner", lambda: f"draft {next(drafts)}", instruction=lambda context: "Plan.")
    publish = saga_stage(work, request=lambda state: Job(state["plan"]), require_confirmation=True)
    assert is_rolled_back(await finish(chat, chat.sequence(in_turn(planner, publish))))
    assert len(chat.questions) == 2


@pytest.mark.parametrize("place", ["sequence", "custom", "parallel"])
@with_chat
async def test_callback_that_changes_the_state_does_not_hide_an_interrupted_call(chat, place):
    def count_starts(callback_context):
        callback_context.state["starts"] = callback_context.state.get("starts", 0) + 1

    def buyer(item):
        options = {"tools": [saga_tool(work)], "before_agent_callback": count_starts}
        return LlmAgent(name=item, model=Reader(), instruction=f"Buy {item}.", **options)

    hooks["a"] = chat.kill
    children = [buyer("a"), buyer("b")]
    if place != "sequence":
        children = [in_turn(*children) if place == "custom" else ParallelAgent(name="both", sub_agents=children)]
    assert await finish(chat, chat.sequence(*children)) == COMMITTED
    assert sorted(effects) == [*"ab"]


@with_chat
async def test_credential_of_a_later_agent_is_no_input(chat):
    signing_in = agent("signing_in", ("login", {"name": "key"}), tool=login)
    root = chat.sequence(in_turn(in_turn(buying("tea"), name="inner"), signing_in))
    assert await finish(chat, root) == UNPROVEN
    assert effects == ["tea"]


@pytest.mark.parametrize("resume", FORMS)
@with_chat
async def test_nested_sequence_does_not_repeat_its_first_stage_after_a_crash(chat, resume):
    inner = chat.sequence(buying("tea"), buying("cup"), name="inner")
    await chat.start(chat.sequence(in_turn(inner), resume=resume), True, kill=lambda event: event.author == "tea")
    assert await chat.resume() == COMMITTED
    assert effects == ["tea", "cup"]


@with_chat
async def test_finished_inner_agent_does_not_ask_again(chat):
    signing = LlmAgent(
        name="signing", model=Reader(first="sign"), tools=[FunctionTool(sign, require_confirmation=True)]
    )
    root = chat.sequence(in_turn(in_turn(signing, name="inner"), pause()))
    assert await finish(chat, root) == COMMITTED
    assert effects == ["sign"]
    assert len(chat.questions) == 2
