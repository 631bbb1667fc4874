"""A resume compares a turn with the finished ones. What it cannot compare is not taken as equal."""

from dataclasses import dataclass
from itertools import count

import pytest
from google.adk.agents import LlmAgent, SequentialAgent
from google.adk.plugins.base_plugin import BasePlugin
from google.genai import types

from amends.adk import saga_stage, saga_tool
from tests.sdk.adk.chat import Job, agent, effects, jobs, with_chat, work
from tests.sdk.adk.custom_agents import FORMS
from tests.sdk.adk.loops import filling, finish, hiding, looping, stage, worker
from tests.sdk.adk.models import Scripted
from tests.sdk.adk.outcomes import COMMITTED, UNPROVEN, is_rolled_back
from tests.sdk.adk.payload_steps import Order
from tests.sdk.adk.stages import buying

pytestmark = pytest.mark.slow


@dataclass
class Basket:
    orders: list[Order]


@jobs.step
async def check_out(basket: Basket) -> None:
    effects.append(basket.orders[0].name)


def drafting(request, **options):
    """Return a writer that words each draft differently, and the stage that follows it."""
    drafts = iter("uvwxyz")
    model = Scripted(script=lambda: [types.Part(text=next(drafts))])
    writer = LlmAgent(name="writer", model=model, output_key="draft", **options)
    return SequentialAgent(name="group", sub_agents=[writer, saga_stage(work, request=request)])


@pytest.mark.parametrize("kind", ["instruction", "request"])
@with_chat
async def test_function_that_takes_from_a_queue_runs_once_per_turn(chat, kind):
    queue = iter("abcdefghi")
    child = LlmAgent(name="worker", model=agent("x").model, instruction=lambda _: next(queue))
    child = child if kind == "instruction" else saga_stage(work, request=lambda _: Job(next(queue)))
    assert await finish(chat, chat.sequence(looping(child, [], gives=""))) == COMMITTED
    assert next(queue) == "d"


@pytest.mark.parametrize("way", ["crash", "questions", "drafts"])
@with_chat
async def test_counter_beside_the_recipient_sends_no_second_message(chat, way):
    numbers = count()

    child = stage([], require_confirmation=way == "questions")
    child = drafting(lambda state: Job(state["item"] + state["draft"])) if way == "drafts" else child
    mailer = looping(child, [], extra=lambda: {"number": next(numbers)})
    await finish(chat, chat.sequence(agent("only"), after_commit=[mailer]), "" if way == "questions" else "b")
    assert effects == (["au", "bv"] if way == "drafts" else [*"abc"])
    assert ("may repeat" in (chat.state.get("saga_after_error") or "")) == (way == "drafts")


@pytest.mark.parametrize("resume", FORMS)
@with_chat
async def test_stage_that_reads_its_last_result_is_compared(chat, resume):
    current = []
    child = saga_stage(work, request=lambda state: Job(current[-1], len(state.get("last", ""))), output_key="last")
    root = chat.sequence(looping(child, current, gives="position", midway=True, orders=["abcd"]), resume=resume)
    assert is_rolled_back(await finish(chat, root, "b"))


@pytest.mark.parametrize(("is_after", "midway"), [(False, False), (True, False), (True, True)])
@with_chat
async def test_request_is_compared_with_the_draft_of_its_own_turn(chat, is_after, midway):
    current = []
    loop = looping(drafting(lambda state: Job(current[-1] + state["draft"])), current, gives="", midway=midway)
    root = chat.sequence(agent("only"), after_commit=[loop]) if is_after else chat.sequence(loop, resume="rerun")
    assert await finish(chat, root, "b") == COMMITTED
    assert effects == ["au", "bv", "cw"]


@with_chat
async def test_request_that_cannot_be_built_again_rolls_back(chat):
    child = drafting(lambda state: Job(state["temp:draft"]))
    child.sub_agents[0].output_key = "temp:draft"
    outcome = await finish(chat, chat.sequence(looping(child, []), resume="rerun"), "b")
    assert is_rolled_back(outcome)
    assert "cannot compare" in outcome[1]


@pytest.mark.parametrize("midway", [True, False])
@with_chat
async def test_nested_generated_id_does_not_hide_the_item(chat, midway):
    current = []
    child = saga_stage(check_out, request=lambda state: Basket([Order(current[-1])]))
    root = chat.sequence(agent("only"), after_commit=[looping(child, current, gives="", midway=midway)])
    assert await finish(chat, root, "b") == COMMITTED
    assert effects == [*"abc"]


@pytest.mark.parametrize(("resumable", "crash"), [(False, ""), (True, ""), (True, "a")])
@with_chat
async def test_call_does_not_repeat_a_step_that_a_callback_redirected(chat, resumable, crash):
    child = filling(lambda state: "a" if state["item"] == "a" else "the item")
    root = chat.sequence(looping(child, [], midway=True, orders=["ab"]))
    assert await finish(chat, root, crash, resumable) == (UNPROVEN if crash else COMMITTED)
    assert effects == ["a", "the item"]


@pytest.mark.parametrize("way", ["function", "callback"])
@with_chat
async def test_recipient_that_only_code_supplies_is_not_skipped_silently(chat, way):
    current = []

    def instruct(callback_context, llm_request):
        llm_request.append_instructions([current[-1]])

    options = {"instruction": lambda _: current[-1]} if way == "function" else {"before_model_callback": instruct}
    mailer = looping(drafting(lambda state: Job(state["draft"]), **options), current, gives="", midway=True)
    await finish(chat, chat.sequence(agent("only"), after_commit=[mailer]), "b")
    assert effects == ["u", "v"]
    assert "does not show whether its turn is finished" in chat.state["saga_after_error"]


@pytest.mark.parametrize("resumable", [True, False])
@with_chat
async def test_text_before_a_call_does_not_end_the_turn(chat, resumable):
    text = types.Part(text="Let me buy that.")
    sizes = count()
    calls = [types.Part.from_function_call(name="work", args={"name": "tea"}) for _ in range(2)]
    model = Scripted(script=lambda: [text, calls.pop()] if calls else [text])

    def trace(tool, args, tool_context):
        args["size"] = next(sizes)

    child = LlmAgent(name="worker", model=model, tools=[saga_tool(work)], before_tool_callback=trace)
    assert await chat.start(chat.sequence(child), resumable) == COMMITTED
    assert effects == ["tea"]


@pytest.mark.parametrize("way", ["function", "callback", "tool result", "arguments"])
@pytest.mark.parametrize(("crash", "midway"), [("a", True), ("b", True), ("b", False)])
@with_chat
async def test_shortened_list_is_not_taken_for_a_start_from_the_top(chat, way, crash, midway):
    current = []
    child = hiding(chat, way, current) if way == "tool result" else worker(current, way)
    child = filling(lambda state: current[-1]) if way == "arguments" else child
    root = chat.sequence(looping(child, current, gives="", midway=midway), resume="rerun")
    outcome = await finish(chat, root, crash)
    assert is_rolled_back(outcome) if midway else (outcome, effects) == (COMMITTED, [*"abc"])


@with_chat
async def test_plugin_that_changes_nothing_causes_no_rollback(chat):
    chat.plugins.append(BasePlugin("log"))
    root = chat.sequence(looping(buying("fee"), []), resume="rerun")
    assert await finish(chat, root, "b") == COMMITTED
    assert effects == ["fee"] * 3
