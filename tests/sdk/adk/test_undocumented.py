"""The three behaviours of ADK that `amends.adk._undocumented` names. A failure here means that ADK has changed."""

import pytest
from google.adk.artifacts import InMemoryArtifactService
from google.adk.tools import AgentTool, agent_tool

from amends import AmendsError
from amends.adk import NotInSagaError, _resume, _undocumented
from tests.sdk.adk.chat import agent, effects, hooks, with_chat
from tests.sdk.adk.nesting import router
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.stages import asking, stage


@with_chat
async def test_link_in_task_mode_brings_an_answer_to_the_sequence(chat):
    await chat.start(router(chat.sequence(asking("a"))), True)
    assert await chat.answer(0) == COMMITTED
    assert effects == ["a"]


@with_chat
async def test_answer_that_misses_the_sequence_raises(chat):
    order = chat.sequence(asking("a"))
    await chat.start(router(order), True)
    order.sub_agents[0].parent_agent.mode = "chat"
    with pytest.raises(NotInSagaError):
        await chat.answer(0)
    assert effects == []


async def answer_separately(chat):
    clerk = agent("clerk", [("confirm", {"name": name}) for name in "ab"])
    await chat.start(chat.sequence(clerk), True)
    await chat.answer(0)
    return await chat.answer(1)


@with_chat
async def test_agents_continue_from_the_reordered_events(chat):
    assert await answer_separately(chat) == COMMITTED
    assert sorted(effects) == ["a", "b"]


@with_chat
async def test_saga_does_not_commit_if_the_reordering_has_no_effect(chat, monkeypatch):
    monkeypatch.setattr(_resume, "present_answers", lambda ctx, events: None)
    assert (await answer_separately(chat))[0] == "compensated"


def caller(chat):
    order = chat.sequence(stage("a"), stage("b"))
    return agent("root", (order.name, {"request": "go"}), tool=AgentTool(order))


@with_chat
async def test_artifact_service_identifies_the_call_of_an_agent_tool(chat):
    hooks["a"] = chat.kill
    await chat.start(caller(chat), True)
    assert await chat.resume() == COMMITTED
    assert effects == ["a", "b"]


@with_chat
async def test_agent_tool_that_hides_its_call_is_refused_before_any_step(chat, monkeypatch):
    monkeypatch.setattr(_undocumented, "_passed_checks", set())
    monkeypatch.setattr(agent_tool, "ForwardingArtifactService", lambda context: InMemoryArtifactService())
    with pytest.raises(AmendsError, match="could place an order twice"):
        await chat.start(caller(chat), True)
    assert effects == []
