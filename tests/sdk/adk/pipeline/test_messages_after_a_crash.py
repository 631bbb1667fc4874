"""In an app that is not resumable, a message that a crash left unsent is sent once, or its loss is reported."""

import pytest
from google.adk.agents import LlmAgent
from google.adk.workflow import Workflow

from amends.adk import saga_stage
from tests.sdk.adk.chat import Job, Model, agent, effects, hooks, with_chat, work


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


@pytest.mark.slow
@pytest.mark.parametrize("when", KILLS)
@pytest.mark.parametrize("how", ["retry", "new message", "new message to a workflow"])
@with_chat
async def test_next_run_sends_the_message_once(chat, when, how):
    root = Workflow(name="app", edges=[("START", order(chat))]) if "workflow" in how else order(chat)
    hooks["thanks a" if when == "sending" else "never"] = chat.kill

    await chat.start(root, kill=KILLS[when], state_delta={"item": "a"})
    await chat.rehearsal.settled(chat.state["saga_id"])

    status, first = ("compensated", "sorry a") if when == "step" else ("committed", "thanks a")
    if how == "retry":
        assert (await chat.send("go", invocation_id=chat.events[0].invocation_id))[0] == status
    else:
        assert (await chat.send("again", state_delta={"item": "b"}))[0] == "committed"

    await chat.send("again", state_delta={"item": "c"})
    assert sent() == [first, *["thanks b"] * (how != "retry"), "thanks c"]
    assert not any(chat.values("saga_after_error"))


@pytest.mark.parametrize("how", ["retry", "new message"])
@with_chat
async def test_message_that_could_be_sent_twice_is_reported_once(chat, how):
    await chat.start(order(chat, after_commit=[agent("mailer")]), kill=is_decision, state_delta={"item": "a"})
    lost = chat.state["saga_id"]
    retried = chat.events[0].invocation_id if how == "retry" else None
    assert (await chat.send("go", invocation_id=retried))[0] == "committed"
    assert all(each in chat.state["saga_after_error"] for each in (lost, "after_commit", "mailer"))
    await chat.send("again")
    assert chat.state["saga_after_error"] is None


@with_chat
async def test_late_message_that_fails_is_reported(chat):
    failing = saga_stage(work, request=lambda state: Job(state["item"]) if state["item"] == "b" else {}, name="mail")
    await chat.start(order(chat, after_commit=[failing]), kill=is_decision, state_delta={"item": "a"})
    lost = chat.state["saga_id"]
    assert (await chat.send("again", state_delta={"item": "b"}))[0] == "committed"
    assert all(each in chat.state["saga_after_error"] for each in (lost, "stage mail did not run"))


@with_chat
async def test_message_of_an_open_saga_waits_for_its_outcome(chat):
    await chat.start(order(chat, reraise=True), kill=KILLS["step"], state_delta={"item": "a"})
    first = chat.state["saga_id"]
    await chat.send("again", state_delta={"item": "b"})
    await chat.rehearsal.settled(first)
    await chat.send("again", state_delta={"item": "c"})
    assert sent() == ["thanks b", "sorry a", "thanks c"]
