"""The code above a sequence gets the outcome of the saga that it has awaited, and no saga twice."""

import asyncio
from itertools import count

import pytest
from google.adk.agents import BaseAgent, LlmAgent, SequentialAgent
from google.adk.events import Event
from google.adk.workflow import RetryConfig, Workflow, node

from amends import AmendsError
from amends.adk import saga_stage
from tests.agents.chat import Job, Model, agent, effects, hooks, rehearsed, work
from tests.agents.test_given import calling, charge, finish, order, placing, step
from tests.agents.test_parents import app

pytestmark = pytest.mark.slow


def reserve(**options):
    return saga_stage(work, name="reserve", request=lambda state: Job(state["item"]), **options)


def workflow(code, **options):
    return Workflow(name="shop", edges=[("START", node(code, rerun_on_resume=True, **options))])


@pytest.mark.parametrize("pause", ["in the fallback", "after it"])
@rehearsed
async def test_restarted_parent_gets_the_status_of_each_of_two_sequences(chat, pause):
    primary, told = chat.sequence(reserve(), name="primary"), []
    fallback = chat.sequence(*[charge()] * (pause == "in the fallback"), step("ship", lambda _: "y"), name="fallback")
    asker = agent("asker", *[("sign", {})] * (pause == "after it"))

    def code(state):
        for each in (primary, fallback):
            yield each
            told.append(state["saga_status"])
        yield asker

    await chat.seed({"item": "rejected"})
    await finish(chat, app(code, primary, fallback, asker))
    assert (told[-2:], effects.count("ship y")) == (["compensated", "committed"], 1)


@pytest.mark.parametrize(
    ("stop", "has_ids", "is_nested"), [("pause", False, False), ("crash", True, False), ("pause", False, True)]
)
@rehearsed
async def test_restarted_node_gets_the_results_of_the_sagas_that_adk_skips(chat, stop, has_ids, is_nested):
    sequence = chat.sequence(reserve(output_key="held"), *[charge()] * (stop == "pause"), step("ship", held))
    child, told = Workflow(name="inner", edges=[("START", sequence)]) if is_nested else sequence, {}
    hooks.update({"z": chat.kill} if stop == "crash" else {})

    async def buy(ctx):
        for item in ("x", "rejected", "z"):
            ctx.state["item"] = item
            await ctx.run_node(child, run_id=item if has_ids else None)
            told[item] = ctx.state["saga_status"], held(ctx.state)

    await finish(chat, workflow(buy))
    assert [status for status, _ in told.values()] == ["committed", "compensated", "committed"]
    assert is_nested or (told["x"][1], told["z"][1]) == ("x", "z")
    assert [each for each in effects if each != "charge"] == ["x", "ship x", "z", "ship z"]


@pytest.mark.parametrize("caller", ["node", "tool"])
@rehearsed
async def test_concurrent_callers_get_the_results_of_their_own_sagas(chat, caller):
    async def wait(callback_context):
        await asyncio.sleep(1)

    sequence = chat.sequence(reserve(output_key="held"), agent("slow", before_agent_callback=wait))
    sequence.after_agent_callback, told = wait, {}

    async def place(item: str, tool_context):
        tool_context.state["item"] = item
        await tool_context.run_node(sequence)
        told[item] = tool_context.state["saga_status"] == "committed" and held(tool_context.state)

    async def buy(ctx):
        await asyncio.gather(*(place(each, ctx) for each in ("x", "rejected", "z")))

    model = Model(calls=[[("place", {"item": each}) for each in ("x", "rejected", "z")]])
    await finish(chat, workflow(buy) if caller == "node" else LlmAgent(name="clerk", model=model, tools=[place]))
    assert told == {"x": "x", "rejected": False, "z": "z"}


def held(state):
    return state["held"]["name"]


@rehearsed
async def test_result_of_a_skipped_saga_does_not_reach_a_concurrent_one(chat):
    async def wait(callback_context):
        await asyncio.sleep(2)

    sequence = chat.sequence(reserve(output_key="held"), agent("slow", before_agent_callback=wait), step("ship", held))
    hooks["y"] = chat.kill

    async def buy(ctx):
        async def one(item, delay_s):
            await asyncio.sleep(delay_s)
            ctx.state["item"] = item
            await ctx.run_node(sequence, run_id=item)

        await asyncio.gather(one("x", len(effects) and 1), one("y", 0 if effects else 5))

    await finish(chat, workflow(buy))
    assert effects == ["x", "ship x", "y", "ship y"]


@pytest.mark.parametrize(("caller", "stop"), [("agent", "pause"), ("node", "pause"), ("node", "crash")])
@rehearsed
async def test_restarted_code_gets_the_exception_of_a_rollback_again(chat, caller, stop):
    sequence, told = chat.sequence(reserve(), *[charge()] * (stop == "pause"), reraise=True), {}
    hooks.update({"y": chat.kill} if stop == "crash" else {})

    class Buyer(BaseAgent):
        async def _run_async_impl(self, ctx):
            for item in ("rejected", "y"):
                yield Event(author=self.name, invocation_id=ctx.invocation_id, state={"item": item})
                try:
                    async for event in sequence.run_async(ctx):
                        yield event
                    told[item] = "bought"
                except AmendsError:
                    told[item] = "raised"

    async def buy(ctx):
        for item in ("rejected", "y"):
            ctx.state["item"] = item
            try:
                await ctx.run_node(sequence)
                told[item] = "bought"
            except Exception:  # noqa: BLE001 - ADK does not export the class
                told[item] = "raised"

    shop = SequentialAgent(name="shop", sub_agents=[Buyer(name="buyer", sub_agents=[sequence] * (caller == "agent"))])
    await finish(chat, shop if caller == "agent" else workflow(buy))
    assert (told, len(set(chat.values("saga_id")))) == ({"rejected": "raised", "y": "bought"}, 2)


@pytest.mark.parametrize("items", ["xx", "xy"])
@rehearsed
async def test_retry_of_a_node_does_not_repeat_a_committed_saga(chat, items):
    sequence = chat.sequence(step("ship"))

    async def buy(ctx):
        ctx.state["item"] = items[ctx.attempt_count > 1]
        await ctx.run_node(sequence)
        if ctx.attempt_count == 1:
            raise ConnectionError

    root = workflow(buy, retry_config=RetryConfig(max_attempts=2))
    if items == "xx":
        with pytest.raises(AmendsError, match="would repeat saga"):
            await finish(chat, root)
    else:
        await finish(chat, root)
    assert effects == [f"ship {each}" for each in dict.fromkeys(items)]


class Echo(Model):
    """Answers with the part of its instruction between two bars."""

    async def generate_content_async(self, llm_request, stream=False):
        self.texts = [llm_request.config.system_instruction.split("|")[1]]
        async for response in super().generate_content_async(llm_request):
            yield response


@pytest.mark.parametrize(("caller", "key"), [("tool", "item"), ("tool", "draft"), ("node", "item"), ("node", "draft")])
@rehearsed
async def test_instruction_has_the_values_of_its_own_saga(chat, caller, key):
    def echo(name, read, output_key):
        return LlmAgent(name=name, model=Echo(calls=[]), instruction=f"|{{{read}}}|", output_key=output_key)

    agents = [echo("first", "item", "draft"), reserve(), echo("second", key, "letter")]
    sequence = chat.sequence(*agents, step("send", lambda state: state["letter"]))

    async def buy(ctx):
        async def one(item):
            ctx.state["item"] = item
            await ctx.run_node(sequence)

        await asyncio.gather(one("x"), one("xy"))

    await finish(chat, calling(sequence, [[placing("x"), placing("xy")]]) if caller == "tool" else workflow(buy))
    assert sorted(effects) == ["send x", "send xy", "x", "xy"]


@pytest.mark.parametrize("resume", [True, "rerun"])
@rehearsed
async def test_order_counter_is_no_position_if_a_later_agent_has_paused(chat, resume):
    sequence, asker = chat.sequence(step("ship"), resume=resume), agent("asker", ("sign", {}))

    def code(state):
        number = state.get("orders", 0) + 1
        yield from ({"item": f"order {number}"}, sequence, {"orders": number}, asker)

    with pytest.raises(AmendsError, match="it may mean that saga or a new one"):
        await finish(chat, app(code, sequence, asker))
    assert effects == ["ship order 1"]


@pytest.mark.parametrize(
    ("resume", "items", "status"),
    [
        (True, ["SKU-1001", "SKU-1002"], "compensated"),
        (True, ["at 10:00", "at 10:01"], "unproven"),
        ("rerun", ["x", "y"], "compensated"),
        ("rerun", ["order 4711", "order 5822"], "unproven"),
    ],
)
@rehearsed
async def test_open_saga_has_no_plain_commit_for_another_value(chat, resume, items, status):
    sequence, runs = order(chat, resume=resume), count()
    outcome = await finish(chat, app(lambda state: [{"item": items[next(runs)]}, sequence], sequence))
    assert (outcome[0], f"ship {items[0]}" in effects) == (status, status == "unproven")


@pytest.mark.parametrize(("is_midway", "items"), [(True, "xyxy"), (False, "xx"), (False, "xyx")])
@rehearsed
async def test_loop_with_a_counter_and_equal_items_buys_each_once(chat, is_midway, items):
    sequence = chat.sequence(charge(), step("ship"))

    def code(state):
        for number in range(state.get("done", 0) * is_midway, len(items)):
            yield from ({"item": items[number]}, sequence, {"done": max(number + 1, state.get("done", 0))})

    if is_midway:
        await finish(chat, app(code, sequence))
    else:
        with pytest.raises(AmendsError, match="may have started again from the top"):
            await finish(chat, app(code, sequence))
    assert [each for each in effects if each != "charge"] == [f"ship {each}" for each in items]
