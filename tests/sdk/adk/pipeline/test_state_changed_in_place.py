"""The session does not keep a change that no event carries, so a resume must not commit with another value."""

import pytest
from google.adk.agents import SequentialAgent

from amends.adk import saga_stage
from tests.sdk.adk.chat import Job, effects, hooks, with_chat, work
from tests.sdk.adk.custom_agents import Coded, Sets
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.stages import asking, stage


def ship(key="item"):
    return saga_stage(work, name="ship", request=lambda state: Job(state.get(key, "nothing")))


def grouped(*agents):
    return SequentialAgent(name="group", sub_agents=list(agents))


def buyer(group, key, items):
    """Return a custom agent that holds a group outside `sub_agents`, and takes the next item at each start."""

    async def code(state):
        state[key] = items.pop(0)
        yield group

    return Coded(name="buyer", code=code)


@pytest.mark.parametrize("key", ["item", "temp:item", "user:item"])
@with_chat
async def test_hidden_parent_that_restarts_for_another_item_rolls_back(chat, key):
    hooks["b"] = chat.kill
    await chat.start(buyer(grouped(chat.sequence(stage("a"), stage("b"), ship(key))), key, ["tea", "cup"]), True)

    status, reason = await chat.resume()
    assert status == "compensated"
    assert repr(key) in reason
    assert effects == ["a", "b", "undo b", "undo a"]


@pytest.mark.parametrize("key", ["item", "temp:item"])
@with_chat
async def test_hidden_parent_that_crashes_in_the_first_step_rolls_back(chat, key):
    hooks["tea"] = chat.kill
    await chat.start(buyer(grouped(chat.sequence(ship(key))), key, ["tea", "cup"]), True)

    assert (await chat.resume())[0] == "compensated"
    assert effects == ["tea", "cup", "undo cup", "undo tea"]


@pytest.mark.parametrize("key", ["item", "temp:item"])
@with_chat
async def test_same_change_in_each_run_commits(chat, key):
    await chat.start(buyer(grouped(chat.sequence(asking("a"), ship(key))), key, ["tea", "tea"]), True)

    assert await chat.answer(0) == COMMITTED
    assert effects == ["a", "tea"]


@pytest.mark.parametrize("is_inside", [True, False])
@with_chat
async def test_stage_does_not_read_past_a_correction_that_a_pause_has_lost(chat, is_inside):
    await chat.seed({"item": "piano"})
    cap = Sets(name="cap", values={"item": "tea"})
    stages = [asking("a"), ship()]
    await chat.start(chat.sequence(cap, *stages) if is_inside else grouped(cap, chat.sequence(*stages)), True)

    status, reason = await chat.answer(0)
    assert status == "compensated"
    assert "has lost the value of the state key 'item'" in reason
    assert effects == ["a", "undo a"]


@with_chat
async def test_lost_change_that_no_stage_reads_does_no_harm(chat):
    await chat.seed({"item": "tea"})
    await chat.start(chat.sequence(Sets(name="timer", values={"began": object()}), asking("a"), ship()), True)

    assert await chat.answer(0) == COMMITTED
    assert effects == ["a", "tea"]


@with_chat
async def test_custom_parent_can_set_each_item_in_place(chat):
    async def code(state):
        for item in ("tea", "cup"):
            state["item"] = item
            yield "Pipeline"

    assert await chat.start(Coded(name="buyer", code=code, sub_agents=[chat.sequence(ship())]), True) == COMMITTED
    assert effects == ["tea", "cup"]


@with_chat
async def test_stage_after_the_outcome_reads_the_last_temporary_value(chat):
    async def code(state):
        for item in ("tea", "tea", "cup"):
            yield {"temp:item": item}

    assert (
        await chat.start(chat.sequence(Coded(name="picker", code=code), after_commit=[ship("temp:item")])) == COMMITTED
    )
    assert effects == ["cup"]


@with_chat
async def test_lost_correction_of_an_event_before_the_sequence_rolls_back(chat):
    async def code(state):
        yield {"item": "piano"}
        state["item"] = "tea"

    await chat.start(grouped(Coded(name="picker", code=code), chat.sequence(asking("a"), ship())), True)

    assert (await chat.answer(0))[0] == "compensated"
    assert effects == ["a", "undo a"]
