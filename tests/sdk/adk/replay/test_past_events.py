"""A custom agent that starts again can read its sub-agents' results from their events."""

from contextlib import aclosing
from itertools import count
from typing import Any

import pytest
from google.adk.agents import BaseAgent, LlmAgent, SequentialAgent
from google.adk.events import Event, EventActions

from amends.adk import saga_stage, saga_tool
from tests.sdk.adk.chat import Job, agent, effects, hooks, never, with_chat, work
from tests.sdk.adk.custom_agents import FORMS, Coded, in_turn
from tests.sdk.adk.loops import finish
from tests.sdk.adk.models import Reader
from tests.sdk.adk.outcomes import COMMITTED, UNPROVEN
from tests.sdk.adk.processes import stored_session
from tests.sdk.adk.stages import pause, writer

pytestmark = pytest.mark.slow


class Collector(BaseAgent):
    """Runs its sub-agents for each item, and stores what `reads` finds in their events under "found"."""

    reads: Any
    items: str = "ab"
    hides: Any = never
    stops: Any = never

    async def _run_async_impl(self, ctx):
        found = []
        for item in self.items:
            yield self._change(ctx, item=item)
            for child in self.sub_agents:
                async with aclosing(child.run_async(ctx)) as events:
                    async for event in events:
                        found += self.reads(event)
                        if not self.hides(event):
                            yield event
                        if ctx.should_pause_invocation(event):
                            return
                        if self.stops(event):
                            break
        yield self._change(ctx, found=found)

    def _change(self, ctx, **state):
        return Event(author=self.name, invocation_id=ctx.invocation_id, actions=EventActions(state_delta=state))


def results(event):
    return [each.response.get("name") for each in event.get_function_responses() if each.name != "approve"]


def texts(event):
    return [part.text for part in event.content.parts if part.text] if event.content else []


def check():
    return {"name": "checked", "item": "x"}


def buyer(**options):
    return LlmAgent(name="worker", model=Reader(), instruction="Buy {item}.", tools=[saga_tool(work, **options)])


@pytest.mark.parametrize("stop", ["a", "b", "approval", "after"])
@with_chat
async def test_tool_results_reach_the_parent_once_and_are_stored_once(chat, stop):
    hooks[stop] = chat.kill
    children = [buyer(require_confirmation=stop == "approval"), *[pause()] * (stop == "after")]
    root = chat.sequence(Collector(name="collector", reads=results, sub_agents=children), resume="rerun")
    assert await finish(chat, root) == COMMITTED
    assert chat.state["found"] == [*"ab"]
    assert effects == [*"ab"]
    for events in (chat.events, stored_session(chat._store).events):
        assert [name for event in events for name in results(event) if name] == [*"ab"]


@with_chat
async def test_unfinished_turn_repeats_its_earlier_results(chat):
    child = agent("worker", "a", ("confirm", {"name": "b"}))
    root = chat.sequence(Collector(name="collector", reads=results, items="x", sub_agents=[child]), resume="rerun")
    assert await finish(chat, root) == COMMITTED
    assert chat.state["found"] == [*"ab"]


@pytest.mark.parametrize(("earlier", "expected"), [("", COMMITTED), ("a", UNPROVEN)])
@with_chat
async def test_undeclared_parent_that_misses_an_earlier_result_is_unproven(chat, caplog, earlier, expected):
    child = agent("worker", *earlier, ("confirm", {"name": "b"}))
    root = chat.sequence(Collector(name="collector", reads=results, items="x", sub_agents=[child]))
    assert await finish(chat, root) == expected
    assert chat.state["found"] == ["b"]
    assert effects == [*earlier, "b"]
    assert ("did not get the earlier results of worker" in caplog.text) == bool(earlier)


@pytest.mark.parametrize("resume", FORMS)
@with_chat
async def test_skipped_group_repeats_the_text_of_each_agent(chat, resume):
    group = SequentialAgent(name="group", sub_agents=[writer(name, lambda name=name: name) for name in "pq"])
    root = Collector(name="collector", reads=texts, items="x", sub_agents=[group, pause()])
    assert await finish(chat, chat.sequence(root, resume=resume)) == COMMITTED
    assert chat.state["found"][:2] == [*"pq"]


@pytest.mark.parametrize("pauses", [False, True])
@with_chat
async def test_answer_that_the_model_replaced_after_a_crash_is_left_out(chat, pauses):
    drafts = count()
    children = [writer("planner", lambda: f"draft {next(drafts)}"), *[pause()] * pauses]
    root = chat.sequence(Collector(name="collector", reads=texts, items="x", sub_agents=children), resume="rerun")
    await chat.start(root, True, kill=texts)
    outcome = await chat.resume()
    assert (await chat.answer(0) if pauses else outcome) == COMMITTED
    assert [each for each in chat.state["found"] if "draft" in each] == ["draft 1"]


@with_chat
async def test_text_that_the_parent_did_not_yield_makes_the_commit_unproven(chat, caplog):
    options = {"reads": texts, "items": "x", "hides": lambda event: event.author == "planner" and texts(event)}
    root = Collector(name="collector", sub_agents=[writer("planner", lambda: "private"), pause()], **options)
    assert await finish(chat, chat.sequence(root, resume="rerun")) == UNPROVEN
    assert "planner could not repeat the events" in caplog.text


@with_chat
async def test_turn_that_runs_again_shows_its_first_results(chat):
    def reads(event):
        return results(event) + [
            event.actions.state_delta[key]["name"] for key in event.actions.state_delta.keys() & {"paid"}
        ]

    checker = LlmAgent(name="worker", model=Reader(first="check"), tools=[check, saga_tool(work)])
    paying = saga_stage(work, request=lambda state: Job("pay"), output_key="paid", name="pay")
    group = SequentialAgent(name="group", sub_agents=[checker, paying])
    root = chat.sequence(Collector(name="collector", reads=reads, items="x", sub_agents=[group]), resume="rerun")
    await chat.start(root, True, kill=lambda event: event.author == "group" and event.actions.end_of_agent)
    assert await chat.resume() == COMMITTED
    assert chat.state["found"] == ["checked", "x", "pay"]
    assert effects == ["x", "pay"]


@pytest.mark.parametrize("resume", FORMS)
@with_chat
async def test_turn_that_runs_again_shows_its_tools_output_key(chat, resume):
    current = []
    child = buyer(output_key="bought")
    child.instruction = lambda context: f"Buy {current[-1]}."

    async def code(state):
        names = []
        for item in "abc":
            current.append(item)
            yield child
            names.append(state["bought"]["name"])
        yield {"names": names}

    root = chat.sequence(Coded(name="buyer", code=code, sub_agents=[child]), resume=resume)
    await chat.start(root, True, kill=lambda event: event.actions.end_of_agent and "b" in effects)
    assert await chat.resume() == COMMITTED
    assert chat.state["names"] == [*"abc"]
    assert effects == [*"abc"]


@with_chat
async def test_results_below_two_custom_agents_arrive_once(chat):
    group = SequentialAgent(name="group", sub_agents=[in_turn(buyer(), pause(), name="inner")])
    root = chat.sequence(Collector(name="collector", reads=results, items="a", sub_agents=[group]), resume="rerun")
    assert await finish(chat, root) == COMMITTED
    assert chat.state["found"] == ["a"]


@pytest.mark.parametrize("resume", FORMS)
@pytest.mark.parametrize(("crash", "expected"), [("a", COMMITTED), ("b", UNPROVEN)])
@with_chat
async def test_parent_that_stops_at_each_answer_does_not_repeat_an_effect_silently(chat, resume, crash, expected):
    hooks[crash] = chat.kill
    root = Collector(name="collector", reads=results, stops=texts, sub_agents=[buyer(repeatable=True)])
    assert await finish(chat, chat.sequence(root, resume=resume)) == expected
    assert expected == UNPROVEN or effects == chat.state["found"] == [*"ab"]
