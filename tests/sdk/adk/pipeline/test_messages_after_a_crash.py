"""In an app that is not resumable, a crash after the outcome never sends a message twice."""

import pytest
from google.adk.agents import LlmAgent

from amends.adk import saga_stage
from tests.sdk.adk.chat import Job, Model, effects, hooks, with_chat, work


def mailing(word):
    writer = LlmAgent(name=f"{word}_writer", model=Model(calls=[], texts=[word] * 5), output_key="draft")
    return [writer, saga_stage(work, name=word, request=lambda state: Job(f"{state['draft']} {state['job']['name']}"))]


def order(chat, *last, **options):
    first = saga_stage(work, request=lambda state: Job(state["item"]), output_key="job")
    return chat.sequence(
        first, *last, **{"after_commit": mailing("thanks"), "after_rollback": mailing("sorry")} | options
    )


def sent():
    return [each for each in effects if each.startswith(("thanks", "sorry"))]


def is_decision(event):
    return event.actions.state_delta.get("saga_status", "running") != "running"


KILLS = {
    "step": lambda event: "job" in event.actions.state_delta,
    "decision": is_decision,
    "draft": lambda event: "draft" in event.actions.state_delta,
    "sending": lambda event: False,
    "sent": lambda event: event.author == "thanks",
}


@pytest.mark.parametrize("when", KILLS)
@with_chat
async def test_retry_sends_the_message_once_or_reports_it(chat, when):
    hooks["thanks a" if when == "sending" else "never"] = chat.kill
    await chat.start(order(chat), kill=KILLS[when], state_delta={"item": "a"})
    await chat.rehearsal.settled(chat.state["saga_id"])

    await chat.send("go", invocation_id=chat.events[0].invocation_id)

    expected = {"step": ["sorry a"], "sending": ["thanks a"], "sent": ["thanks a"]}
    assert sent() == expected.get(when, [])
    assert ("was interrupted" in chat.state.get("saga_after_error", "")) == (when != "step")


@pytest.mark.parametrize("when", ["step", "decision", "draft"])
@with_chat
async def test_next_order_sends_only_its_own_message(chat, when):
    await chat.start(order(chat), kill=KILLS[when], state_delta={"item": "a"})
    await chat.rehearsal.settled(chat.state["saga_id"])
    assert (await chat.send("again", state_delta={"item": "b"}))[0] == "committed"
    assert sent() == ["thanks b"]
