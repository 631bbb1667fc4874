"""A saga keeps the state that the code above its sequence gave it, and that code gets each of its sagas once."""

import asyncio
import io
from itertools import count

import pytest
from google.adk.agents import BaseAgent, LoopAgent, ParallelAgent, SequentialAgent
from google.adk.events import Event, EventActions
from google.adk.plugins.base_plugin import BasePlugin
from google.adk.workflow import JoinNode, Workflow, node
from google.genai import types

from amends.adk import saga_stage
from amends.adk._records.keys import GIVEN
from tests.sdk.adk.chat import Job, agent, effects, hooks, with_chat, work
from tests.sdk.adk.custom_agents import Sets
from tests.sdk.adk.outcomes import COMMITTED, UNPROVEN
from tests.sdk.adk.parents import calling, charge, custom, finish, order, placing, step
from tests.sdk.adk.processes import stored_session

pytestmark = pytest.mark.slow
BOTH = ["reserve x", "charge", "ship x", "reserve y", "charge", "ship y"]


def driving(sequence, items, first=lambda ctx: None):
    @node(rerun_on_resume=True)
    async def drive(ctx):
        for item in items():
            ctx.state["item"] = item
            await ctx.run_node(sequence)

    def prepare(ctx):
        first(ctx)

    return Workflow(name="shop", edges=[("START", prepare, drive)])


@pytest.mark.parametrize("default", [{}, {"item": "default"}])
@with_chat
async def test_node_gives_each_saga_its_item_across_a_pause(chat, default):
    root = driving(order(chat), lambda: "xy", lambda ctx: ctx.state.update(default))
    assert await finish(chat, root) == COMMITTED
    assert effects == BOTH


@pytest.mark.parametrize("is_recorded", [True, False], ids=["current", "earlier release"])
@with_chat
async def test_last_steps_get_the_item_of_a_node(chat, is_recorded):
    sequence = chat.sequence(charge(), then=lambda state: [work(Job(state["item"]))])
    await chat.start(driving(sequence, lambda: "xy"), True)
    for number in range(2):
        for event in () if is_recorded else stored_session(chat._store).events:
            (event.custom_metadata or {}).pop(GIVEN, None)
        outcome = await chat.answer(number)
    assert outcome == COMMITTED
    assert effects == ["charge", "x", "charge", "y"]


@with_chat
async def test_input_key_can_come_from_a_node(chat):
    root = driving(chat.sequence(saga_stage(work, input_key="item")), lambda: [{"name": "x"}, {"name": "y"}])
    await chat.start(root, True)
    assert await chat.send("again") == COMMITTED
    assert effects == [*"xyxy"]


@pytest.mark.parametrize("crashes", [False, True])
@with_chat
async def test_value_that_a_node_generates_again_is_restored_or_rolls_back(chat, crashes):
    numbers = count()
    hooks.update({"reserve 0": chat.kill} if crashes else {})
    status, reason = await finish(chat, driving(order(chat), lambda: [next(numbers)]))
    if crashes:
        assert status == "compensated"
        assert effects == ["reserve 0", "undo reserve 0"]
        assert "the saga began with another value" in reason
    else:
        assert status == "committed"
        assert effects == ["reserve 0", "charge", "ship 0"]


@pytest.mark.parametrize("has_code", [False, True])
@with_chat
async def test_parallel_workers_keep_their_items(chat, has_code):
    sequence = chat.sequence(*[Sets(name="code", values={})] * has_code, step("reserve"), charge(), step("ship"))

    @node(rerun_on_resume=True, parallel_worker=True)
    async def worker(ctx, node_input):
        ctx.state["item"] = node_input
        await ctx.run_node(sequence)

    def items():
        return ["x", "y"]

    outcome = await finish(chat, Workflow(name="shop", edges=[("START", items, worker)]))
    assert outcome == COMMITTED
    assert sorted(effects) == sorted(BOTH)


@with_chat
async def test_agent_in_the_sequence_can_change_a_given_value_in_place(chat):
    sequence = chat.sequence(step("reserve"), Sets(name="cap", values={"item": "capped"}), step("ship"))
    assert await finish(chat, driving(sequence, lambda: "x")) == COMMITTED
    assert effects == ["reserve x", "ship capped"]


@pytest.mark.parametrize("parent", ["agent", "workflow"])
@with_chat
async def test_parallel_sequences_keep_their_values_of_one_output_key(chat, parent):
    def branch(item):
        planner = agent(f"planner_{item}", says=[item], output_key="item")
        return chat.sequence(planner, step("reserve", suffix=item), charge(item), step("ship", suffix=item), name=item)

    if parent == "agent":
        await chat.start(ParallelAgent(name="shop", sub_agents=[branch("x"), branch("y")]), True)
        await chat.answer(0, kill=lambda event: "item" in event.actions.state_delta)
    else:
        join = JoinNode(name="join")
        root = Workflow(name="shop", edges=[("START", branch(each), join) for each in "xy"])
        await chat.start(root, True, kill=lambda event: event.author == "planner_y" and event.actions.end_of_agent)

    await chat.resume()
    outcome = await chat.answer(*[0, 1][parent == "agent" :])
    assert outcome == COMMITTED
    assert sorted(effects) == sorted(BOTH)


def looping(child, current, gives, *, midway=False, items="xy", is_root=False):
    """Return an app whose custom agent runs `child` for each item, and stops at an outcome that is no commit."""

    class Loop(BaseAgent):
        async def _run_async_impl(self, ctx):
            def event(delta, text=None):
                fields = {"actions": EventActions(state_delta=delta), "content": text and types.ModelContent(text)}
                return Event(author=self.name, invocation_id=ctx.invocation_id, **fields)

            state = ctx.session.state
            for position, item in list(enumerate(items))[state.get("position", 0) if midway is True else 0 :]:
                if midway == "hidden" and f"ship {item}" in effects:
                    continue
                current.append(item)
                state.update({"item": item} if gives == "assignment" else {})
                if gives in ("item", "temp:item", "text"):
                    yield event({}, f"Buy {item}.") if gives == "text" else event({gives: item})
                async for each in child.run_async(ctx):
                    yield each
                if state["saga_status"] != "committed":
                    return
                if midway is True:
                    yield event({"position": position + 1})

    loop = Loop(name="buyer", sub_agents=[child])
    return loop if is_root else SequentialAgent(name="shop", sub_agents=[loop])


def reading(current):
    return lambda state: state.get("item") or state.get("temp:item") or current[-1]


@pytest.mark.parametrize(
    ("gives", "midway"),
    [
        *((each, False) for each in ("assignment", "item", "temp:item", "text", "variable")),
        ("item", True),
        ("variable", True),
    ],
)
@with_chat
async def test_custom_parent_gets_one_saga_for_each_item(chat, gives, midway):
    current = []
    items = "xyz" if midway else "xy"
    outcome = await finish(chat, looping(order(chat, reading(current)), current, gives, midway=midway, items=items))
    assert outcome == (UNPROVEN if gives == "variable" else COMMITTED)
    assert effects == BOTH + ["reserve z", "charge", "ship z"] * midway


@with_chat
async def test_declared_parent_is_matched_by_the_order_of_its_sagas(chat):
    current = []
    root = looping(order(chat, reading(current), resume="rerun"), current, "variable")
    assert await finish(chat, root) == COMMITTED
    assert effects == BOTH


@with_chat
async def test_parent_that_runs_a_group_for_each_item_gets_no_further_saga(chat):
    group = SequentialAgent(name="group", sub_agents=[agent("greeter"), order(chat)])
    assert await finish(chat, looping(group, [], "item")) == COMMITTED
    assert effects == BOTH


@with_chat
async def test_saga_rolls_back_if_a_hidden_item_is_another_one(chat):
    current = []
    root = looping(order(chat, reading(current)), current, "variable", midway="hidden", items="xyz")
    status, reason = await finish(chat, root)
    assert status == "compensated"
    assert effects == [*BOTH[:4], "undo reserve y"]
    assert "reserve now has another request" in reason


@with_chat
async def test_loop_that_has_advanced_past_an_ended_saga_gets_a_new_one(chat):
    root = looping(chat.sequence(step("ship")), [], "item", midway=True)
    outcome = await finish(chat, root, kill=lambda event: event.actions.state_delta.get("position") == 1)
    assert outcome == UNPROVEN
    assert effects == ["ship x", "ship y"]


@with_chat
async def test_assigned_value_that_a_resume_loses_is_not_replaced_by_a_default(chat):
    root = looping(order(chat, lambda state: state.get("item", "default")), [], "assignment", is_root=True)
    status, reason = await finish(chat, root)
    assert status == "compensated"
    assert "ship default" not in effects
    assert "began with another value" in reason


@with_chat
async def test_session_does_not_store_an_assigned_or_temporary_value(chat):
    sequence = chat.sequence(step("ship", lambda state: len(state["temp:item"])))
    await finish(chat, looping(sequence, [], "temp:item", items=["hush"]))
    assert effects == ["ship 4"]
    assert "hush" not in stored_session(chat._store).model_dump_json()


def at(test, number=1):
    """Return a condition that holds at the n-th event that passes a test."""
    matches = count(1)
    return lambda event: bool(test(event)) and next(matches) == number


def group_ends(event):
    return event.author == "group" and event.actions.end_of_agent


@pytest.mark.parametrize("has_time", [False, True])
@pytest.mark.parametrize("layout", ["first", "last", "loop"])
@with_chat
async def test_pause_after_a_group_does_not_repeat_its_sagas(chat, layout, has_time):
    sequence = chat.sequence(step("ship", lambda state: "x"))
    asker = agent("asker", ("sign", {}))
    clock = count()
    if layout == "loop":
        group = LoopAgent(name="group", sub_agents=[sequence], max_iterations=2)
    else:
        group = SequentialAgent(name="group", sub_agents=[sequence, agent("other")][:: 1 if layout == "first" else -1])
    root = custom(lambda state: [*[{"now": next(clock)}] * has_time, group, asker], group, asker)
    assert await finish(chat, root) == (UNPROVEN if has_time or layout == "loop" else COMMITTED)
    assert effects == ["ship x"] * (1 + (layout == "loop")) + ["sign"]


@pytest.mark.parametrize("items", ["xy", "xx"])
@pytest.mark.parametrize(("test", "number"), [(group_ends, 1), (lambda event: event.author == "ship", 4)])
@with_chat
async def test_custom_loop_over_a_loop_agent_runs_each_iteration_once(chat, items, test, number):
    group = LoopAgent(name="group", sub_agents=[chat.sequence(step("ship"))], max_iterations=2)
    status, _ = await finish(chat, looping(group, [], "item", items=items), kill=at(test, number))
    assert status in ("committed", "unproven")
    assert effects == [f"ship {each}" for each in items for _ in "12"]


@pytest.mark.parametrize("items", ["xy", "xx"])
@with_chat
async def test_group_that_resumes_after_the_sequence_needs_a_new_input(chat, items):
    group = SequentialAgent(name="group", sub_agents=[chat.sequence(step("ship")), agent("other")])
    outcome = await finish(chat, looping(group, [], "item", items=items), kill=at(lambda each: each.author == "other"))
    assert (outcome, effects) == ((COMMITTED, ["ship x", "ship y"]) if items == "xy" else (UNPROVEN, ["ship x"]))


@pytest.mark.parametrize(("items", "done"), [("xyz", 1), ("xyz", 2), ("xx", 1), ("xyx", 2)])
@with_chat
async def test_queue_in_the_state_continues_after_a_crash_between_sagas(chat, items, done):
    sequence = chat.sequence(charge(), step("ship"))

    def code(state):
        while queue := state["queue"]:
            yield from ({"item": queue[0]}, sequence, {"queue": queue[1:]})

    await chat.seed({"queue": [*items]})
    await chat.start(custom(code, sequence), True)
    for number in range(len(items)):
        outcome = await chat.answer(number, kill=lambda each: each.actions.state_delta == {"queue": [*items[done:]]})
        outcome = await chat.resume() if chat.process.dead else outcome
    assert outcome == COMMITTED
    assert effects == [effect for each in items for effect in ("charge", f"ship {each}")]


@pytest.mark.parametrize("key", ["last", "next"])
@with_chat
async def test_loop_from_the_top_can_keep_a_list_of_pending_items(chat, key):
    sequence = order(chat)

    def code(state):
        for item in "xyz":
            yield from ({"item": item}, sequence)
            if item in state["pending"]:
                rest = state["pending"][1:]
                yield {"pending": rest, key: item if key == "last" else next(iter(rest), None)}

    await chat.seed({"pending": [*"xyz"]})
    outcome = await finish(chat, custom(code, sequence))
    assert outcome == UNPROVEN
    assert effects == [*BOTH, "reserve z", "charge", "ship z"]


@with_chat
async def test_open_saga_does_not_commit_for_the_next_item_of_a_queue(chat):
    sequence = order(chat)
    await chat.seed({"queue": [*"xy"]})
    root = custom(lambda state: [{"item": state["queue"][0], "queue": state["queue"][1:]}, sequence], sequence)
    status, reason = await finish(chat, root)
    assert status == "compensated"
    assert effects == ["reserve x", "undo reserve x"]
    assert "its next item" in reason


@pytest.mark.parametrize(("resume", "items"), [(True, "xyz"), ("rerun", "xyz")])
@with_chat
async def test_item_skipped_for_the_first_of_two_ended_sagas_is_unproven(chat, resume, items):
    root = looping(chat.sequence(step("ship"), resume=resume), [], "item", midway=True, items=items)
    assert await finish(chat, root, kill=lambda event: event.actions.state_delta.get("position") == 2) == UNPROVEN


@with_chat
async def test_loop_returns_to_a_saga_of_an_earlier_release(chat):
    await chat.seed({"customer": "c"})
    await chat.start(looping(order(chat), [], "item"), True)
    for event in stored_session(chat._store).events:
        (event.custom_metadata or {}).pop(GIVEN, None)
    await chat.answer(0)
    assert await chat.answer(1) == COMMITTED
    assert effects == BOTH


@pytest.mark.parametrize("make", [io.StringIO, iter, lambda text: (each for each in text)])
@with_chat
async def test_file_or_iterator_in_the_state_is_not_consumed(chat, make):
    def give(callback_context):
        callback_context.state["temp:upload"] = {"lines": make("x")}

    stage = step("ship", lambda state: "".join(state["temp:upload"]["lines"]))
    assert await chat.start(chat.sequence(stage, before_agent_callback=give)) == COMMITTED
    assert effects == ["ship x"]


def gathering(child, assign, *, has_input=True):
    """Return an app whose node assigns a key and runs `child`, in a task for each of two items."""

    @node(rerun_on_resume=True)
    async def drive(ctx):
        async def buy(item):
            assign(ctx.state, item)
            await ctx.run_node(child, item if has_input else None, use_sub_branch=True)

        ctx.state.update({"item": "default", "customer": "c"})
        await asyncio.gather(buy("x"), buy("y"))

    return Workflow(name="shop", edges=[("START", drive)])


@pytest.mark.parametrize(
    ("assign", "has_input", "has_group"),
    [
        (lambda state, item: state.__setitem__("item", item), True, False),
        (lambda state, item: state.update({"item": item}), False, False),
        (lambda state, item: state.__setitem__("item", item), True, True),
    ],
    ids=["with input", "update", "in a group"],
)
@with_chat
async def test_concurrent_runs_of_one_node_get_the_item_of_their_task(chat, assign, has_input, has_group, caplog):
    sequence = chat.sequence(step("reserve"), step("ship", lambda state: f"{state['item']} to {state['customer']}"))
    hooks.update({} if has_group else {"reserve y": chat.kill})  # After a crash, ADK takes a group node for finished.
    child = SequentialAgent(name="group", sub_agents=[sequence], rerun_on_resume=True) if has_group else sequence
    outcome = await finish(chat, gathering(child, assign, has_input=has_input))
    assert outcome == COMMITTED
    assert sorted(effects) == ["reserve x", "reserve y", "ship x to c", "ship y to c"]
    assert ("make the sequence itself the node" in caplog.text) == has_group


@pytest.mark.parametrize("how", ["before any await", "in place"])
@with_chat
async def test_concurrent_runs_roll_back_if_no_task_has_its_own_item(chat, how):
    sequence = chat.sequence(step("ship", lambda state: state["cart"]["item"]))

    @node(rerun_on_resume=True)
    async def drive(ctx):
        runs = []
        for item in "xy":
            ctx.state["cart"].update(item=item) if how == "in place" else ctx.state.update({"cart": {"item": item}})
            runs.append(ctx.run_node(sequence, item))
        await asyncio.gather(*runs)

    await chat.seed({"cart": {}})
    status, reason = await finish(chat, Workflow(name="shop", edges=[("START", drive)]))
    assert status == "compensated"
    assert effects == []
    assert "run at the same time" in reason


@with_chat
async def test_value_from_an_awaited_task_replaces_the_default_of_its_node(chat):
    sequence = chat.sequence(step("ship"))

    @node(rerun_on_resume=True)
    async def drive(ctx):
        ctx.state["item"] = "default"
        await asyncio.to_thread(ctx.state.update, {"item": "x"})
        await ctx.run_node(sequence)

    assert await finish(chat, Workflow(name="shop", edges=[("START", drive)])) == COMMITTED
    assert effects == ["ship x"]


@pytest.mark.parametrize("is_node", [False, True])
@pytest.mark.parametrize("how", ["in place", "copy", "content only"])
@with_chat
async def test_plugin_can_replace_the_metadata_of_events(chat, how, is_node):
    class Tagging(BasePlugin):
        async def on_event_callback(self, *, invocation_context, event):
            if how == "content only":
                return Event(author=event.author, content=event.content)
            tagged = event.model_copy() if how == "copy" else event
            tagged.custom_metadata = {"trace": 1}
            return tagged if how == "copy" else None

    chat.plugins = [Tagging("tagging")]
    root = chat.sequence(LoopAgent(name="twice", sub_agents=[charge()], max_iterations=2))
    outcome = await finish(chat, Workflow(name="shop", edges=[("START", root)]) if is_node else root)
    assert outcome == COMMITTED
    assert effects == ["charge"] * 2
    assert how == "content only" or all(each.custom_metadata["trace"] for each in chat.events)


@pytest.mark.parametrize("calls", [[placing("x"), placing("y")], [placing("x", "y")]], ids=["two calls", "one call"])
@pytest.mark.parametrize("place", ["root", "sub-branch", "workflow"])
@with_chat
async def test_sequence_that_a_tool_starts_continues_after_a_crash_and_a_pause(chat, calls, place):
    if place != "workflow":  # After a crash, ADK takes an agent node for finished.
        hooks["ship x"] = hooks["reserve y"] = chat.kill
    root = calling(order(chat), list(calls), use_sub_branch=place == "sub-branch")
    outcome = await finish(chat, Workflow(name="shop", edges=[("START", root)]) if place == "workflow" else root)
    assert outcome == COMMITTED
    assert effects == BOTH
    assert chat.responses() == [{"status": "committed"}] * len(calls)


@with_chat
async def test_parallel_tool_calls_get_a_saga_each(chat):
    root = calling(chat.sequence(step("reserve"), step("ship")), [[placing("x"), placing("y")]])
    assert await finish(chat, root) == COMMITTED
    assert sorted(effects) == ["reserve x", "reserve y", "ship x", "ship y"]


@with_chat
async def test_parallel_tool_calls_continue_after_their_pauses(chat):
    root = calling(order(chat), [[placing("x"), placing("y")]])
    assert await finish(chat, root) == COMMITTED
    assert sorted(effects) == sorted(BOTH)


@pytest.mark.parametrize("reraise", [False, True])
@with_chat
async def test_replayed_tool_does_not_repeat_a_saga_that_has_rolled_back(chat, reraise):
    sequence = chat.sequence(step("reserve"), saga_stage(work, request=lambda state: Job("rejected")), reraise=reraise)
    root = calling(sequence, [placing("x")])
    root.on_tool_error_callback = lambda **_: {"status": "raised"}
    await finish(chat, root, kill=lambda event: event.actions.state_delta.get("saga_status") == "compensated")
    assert chat.responses() == [{"status": "raised" if reraise else "compensated"}]
    assert effects == ["reserve x", "undo reserve x"]
