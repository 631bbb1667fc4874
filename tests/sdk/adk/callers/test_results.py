"""The code above a sequence gets the outcome of the saga that it has awaited, and no saga twice."""

import asyncio
from itertools import count

import pytest
from google.adk.agents import BaseAgent, LlmAgent, ParallelAgent, SequentialAgent
from google.adk.events import Event
from google.adk.runners import InMemoryRunner
from google.adk.workflow import RetryConfig, Workflow, node
from google.genai import types

from amends import AmendsError
from amends.adk import saga_stage
from tests.sdk.adk.chat import Job, Model, agent, effects, hooks, with_chat, work
from tests.sdk.adk.parents import calling, charge, custom, finish, order, placing, step

pytestmark = pytest.mark.slow


def reserve(**options):
    return saga_stage(work, name="reserve", request=lambda state: Job(state["item"]), **options)


def workflow(code, **options):
    return Workflow(name="shop", edges=[("START", node(code, rerun_on_resume=True, **options))])


@pytest.mark.parametrize("pause", ["in the fallback", "after it"])
@with_chat
async def test_restarted_parent_gets_the_status_of_each_of_two_sequences(chat, pause):
    primary = chat.sequence(reserve(), name="primary")
    told = []
    fallback = chat.sequence(*[charge()] * (pause == "in the fallback"), step("ship", lambda _: "y"), name="fallback")
    asker = agent("asker", *[("sign", {})] * (pause == "after it"))

    def code(state):
        for each in (primary, fallback):
            yield each
            told.append(state["saga_status"])
        yield asker

    await chat.seed({"item": "rejected"})
    await finish(chat, custom(code, primary, fallback, asker))
    assert told[-2:] == ["compensated", "committed"]
    assert effects.count("ship y") == 1


@pytest.mark.parametrize(
    ("stop", "has_ids", "is_nested"), [("pause", False, False), ("crash", True, False), ("pause", False, True)]
)
@with_chat
async def test_restarted_node_gets_the_results_of_the_sagas_that_adk_skips(chat, stop, has_ids, is_nested):
    sequence = chat.sequence(reserve(output_key="held"), *[charge()] * (stop == "pause"), step("ship", held))
    child = Workflow(name="inner", edges=[("START", sequence)]) if is_nested else sequence
    told = {}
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
@with_chat
async def test_concurrent_callers_get_the_results_of_their_own_sagas(chat, caller):
    async def wait(callback_context):
        await asyncio.sleep(1)

    sequence = chat.sequence(reserve(output_key="held"), agent("slow", before_agent_callback=wait))
    sequence.after_agent_callback = wait
    told = {}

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


@with_chat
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
@with_chat
async def test_restarted_code_gets_the_exception_of_a_rollback_again(chat, caller, stop):
    sequence = chat.sequence(reserve(), *[charge()] * (stop == "pause"), reraise=True)
    told = {}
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
    assert told == {"rejected": "raised", "y": "bought"}
    assert len(set(chat.values("saga_id"))) == 2


@pytest.mark.parametrize("items", ["xx", "xy"])
@with_chat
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
@with_chat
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
@with_chat
async def test_order_counter_is_no_position_if_a_later_agent_has_paused(chat, resume):
    sequence = chat.sequence(step("ship"), resume=resume)
    asker = agent("asker", ("sign", {}))

    def code(state):
        number = state.get("orders", 0) + 1
        yield from ({"item": f"order {number}"}, sequence, {"orders": number}, asker)

    with pytest.raises(AmendsError, match="it may mean that saga or a new one"):
        await finish(chat, custom(code, sequence, asker))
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
@with_chat
async def test_open_saga_has_no_plain_commit_for_another_value(chat, resume, items, status):
    sequence = order(chat, resume=resume)
    runs = count()
    outcome = await finish(chat, custom(lambda state: [{"item": items[next(runs)]}, sequence], sequence))
    assert outcome[0] == status
    assert (f"ship {items[0]}" in effects) == (status == "unproven")


@pytest.mark.parametrize(("is_midway", "items"), [(True, "xyxy"), (False, "xx"), (False, "xyx")])
@with_chat
async def test_loop_with_a_counter_and_equal_items_buys_each_once(chat, is_midway, items):
    sequence = chat.sequence(charge(), step("ship"))

    def code(state):
        for number in range(state.get("done", 0) * is_midway, len(items)):
            yield from ({"item": items[number]}, sequence, {"done": max(number + 1, state.get("done", 0))})

    if is_midway:
        await finish(chat, custom(code, sequence))
    else:
        with pytest.raises(AmendsError, match="may have started again from the top"):
            await finish(chat, custom(code, sequence))
    assert [each for each in effects if each != "charge"] == [f"ship {each}" for each in items]


@with_chat
async def test_restarted_node_keeps_a_later_edit_of_an_output(chat):
    sequence = chat.sequence(agent("writer", says=["rough"], output_key="draft"))
    asker = agent("asker", ("sign", {}))

    def edit(ctx):
        ctx.state["draft"] = "final"
        return "edited"

    async def buy(ctx):
        for each in (sequence, edit, asker):
            await ctx.run_node(each)
        effects.append(ctx.state["draft"])

    await finish(chat, workflow(buy))
    assert effects == ["sign", "final"]


@with_chat
async def test_caller_gets_no_result_from_another_session(chat):
    own = chat.sequence(step("ship", lambda _: "x"))
    foreign = chat.sequence(reserve(), name="foreign")
    told = []

    async def serve_another_user():
        runner = InMemoryRunner(foreign)
        message = types.UserContent("go")
        session = await runner.session_service.create_session(
            app_name=runner.app_name, user_id="other", state={"item": "rejected"}
        )
        async for _ in runner.run_async(user_id="other", session_id=session.id, new_message=message):
            pass

    async def buy(ctx):
        await ctx.run_node(own)
        await ctx.run_node(serve_another_user)
        told.append(ctx.state["saga_status"])

    await finish(chat, workflow(buy))
    assert told == ["committed"]


@with_chat
async def test_custom_agent_can_have_a_tools_field_without_a_list(chat):
    class Greeter(BaseAgent):
        tools: list | None = None

        async def _run_async_impl(self, ctx):
            yield Event(author=self.name, invocation_id=ctx.invocation_id)

    sequence = chat.sequence(Greeter(name="inside"), step("ship", lambda _: "x"))

    async def buy(ctx):
        await ctx.run_node(Greeter(name="outside"))
        await ctx.run_node(sequence)

    assert await finish(chat, workflow(buy)) == ("committed", "")
    assert effects == ["ship x"]


def around(sequence, kind):
    async def inner(ctx):
        await ctx.run_node(sequence)
        return "done"

    if kind == "agent":
        return SequentialAgent(name="inner", sub_agents=[sequence])
    return Workflow(name="inner", edges=[("START", sequence)]) if kind == "graph" else node(inner, rerun_on_resume=True)


def clerk(inner, calls, *, has_ids):
    async def place(items: str, tool_context):
        for item in items:
            tool_context.state["item"] = item
            await tool_context.run_node(inner, run_id=item if has_ids else None)
        return tool_context.state["saga_status"]

    return LlmAgent(name="clerk", model=Model(calls=calls), tools=[place])


@pytest.mark.parametrize(("kind", "calls"), [("graph", ["x", "y"]), ("graph", ["xy"]), ("function", ["x", "y"])])
@with_chat
async def test_tool_gets_an_error_for_a_saga_that_adk_skips(chat, kind, calls):
    inner = around(chat.sequence(charge(), step("ship")), kind)
    with pytest.raises(AmendsError, match="ADK skipped the node"):
        await finish(chat, clerk(inner, [("place", {"items": each}) for each in calls], has_ids=False))
    assert effects == ["charge", "ship x"]


@with_chat
async def test_saga_rolls_back_if_adk_skips_a_workflow_of_its_tool(chat):
    inner = Workflow(name="inner", edges=[("START", agent("packer", "x", "y"))])
    sequence = chat.sequence(clerk(inner, [("place", {"items": "xy"})], has_ids=False))
    status, reason = await finish(chat, Workflow(name="shop", edges=[("START", sequence)]))
    assert status == "compensated"
    assert "ADK skipped the node" in reason


@pytest.mark.parametrize("kind", ["graph", "function", "agent"])
@with_chat
async def test_parallel_tools_give_their_own_items_through_another_node(chat, kind):
    inner = around(chat.sequence(step("ship")), kind)
    await finish(chat, clerk(inner, [[("place", {"items": each}) for each in "xy"]], has_ids=True))
    assert sorted(effects) == ["ship x", "ship y"]


@pytest.mark.parametrize(("delay_s", "has_helper"), [(0, False), (5, False), (5, True)])
@with_chat
async def test_running_saga_keeps_its_item_when_the_node_assigns_the_next(chat, delay_s, has_helper):
    async def wait(callback_context):
        await asyncio.sleep(2)

    sequence = chat.sequence(agent("slow", before_agent_callback=wait), step("ship"))

    async def one(ctx, node_input):
        await asyncio.sleep(start_s := "xy".index(node_input))
        ctx.state["item"] = node_input
        await asyncio.sleep(delay_s * start_s)
        await ctx.run_node(sequence)

    async def buy(ctx):
        helper = node(one, rerun_on_resume=True)
        await asyncio.gather(*(ctx.run_node(helper, each) if has_helper else one(ctx, each) for each in "xy"))

    await finish(chat, workflow(buy))
    assert effects == ["ship x", "ship y"]


@pytest.mark.parametrize("setter", ["tool", "event", "both"])
@with_chat
async def test_abort_rolls_back_only_the_saga_whose_agent_set_it(chat, setter):
    async def cancel(tool_context):
        tool_context.state["saga_abort"] = True
        await asyncio.sleep(5)

    class Canceller(BaseAgent):
        async def _run_async_impl(self, ctx):
            yield Event(
                author=self.name, invocation_id=ctx.invocation_id, branch=ctx.branch, state={"saga_abort": "no"}
            )

    async def wait(callback_context):
        await asyncio.sleep(1)
        if setter == "both":
            callback_context.session.state["saga_abort"] = True

    canceller = Canceller(name="canceller") if setter == "event" else agent("canceller", ("cancel", {}), tool=cancel)
    first = chat.sequence(step("a", lambda _: "1"), canceller, name="first")
    others = [step("b", lambda _: "1"), agent("slow", before_agent_callback=wait), step("c", lambda _: "1")]
    await chat.start(ParallelAgent(name="shop", sub_agents=[first, chat.sequence(*others, name="second")]))
    assert sorted(effects) == ["a 1", "b 1", *(["undo a 1", "undo b 1"] if setter == "both" else ["c 1", "undo a 1"])]


@pytest.mark.parametrize("kind", ["graph", "function"])
@with_chat
async def test_pause_of_a_parallel_call_does_not_cancel_a_saga_below_another_node(chat, kind):
    inner = around(chat.sequence(step("reserve"), charge(), step("ship")), kind)
    await finish(chat, clerk(inner, [[("place", {"items": each}) for each in "xy"]], has_ids=True))
    assert sorted(effects) == ["charge", "charge", "reserve x", "reserve y", "ship x", "ship y"]


@with_chat
async def test_tool_that_asks_after_its_workflow_passes_that_saga(chat):
    inner = around(chat.sequence(step("ship", lambda _: "x")), "graph")

    async def place(tool_context):
        await tool_context.run_node(inner)
        if not tool_context.tool_confirmation:
            tool_context.request_confirmation(hint="Send a receipt?")
        return tool_context.state["saga_status"]

    await finish(chat, LlmAgent(name="clerk", model=Model(calls=[("place", {})]), tools=[place]))
    assert effects == ["ship x"]
    assert chat.responses()[-1] == {"result": "committed"}
