"""A deploy during a pause neither repeats nor skips a step."""

import pytest
from google.adk.agents import SequentialAgent
from google.adk.workflow import Workflow

from amends import AmendsError
from amends.adk import saga_stage
from tests.sdk.adk.chat import Job, agent, effects, with_chat, work
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.stages import Letter, asking, post, stage

pytestmark = pytest.mark.slow


def build(layout, *, asks):
    """A letter is an unnamed stage, "name=letter" a named one, "?" an agent that asks, and "a+b" a group."""

    def one(word):
        name, _, job = word.rpartition("=")
        if "+" in word:
            return SequentialAgent(name="group", sub_agents=list(map(one, word.split("+"))))
        if word == "?":
            return agent("gate", *[("confirm", {"name": "?"})] * asks)
        return saga_stage(work, name=name, request=lambda state: Job(job))

    return map(one, layout.split())


async def deploy(chat, old, new, **answer):
    await chat.start(chat.sequence(*build(old, asks=True)), True)
    chat.root = chat.sequence(*build(new, asks=False))
    return await chat.answer(0, **answer)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("a ?", "pay=a ?"),
        ("a ?", "b pay=a ?"),
        ("pay=a ? ship=b", "? ship=b"),
        ("pay=a ? ship=b", "ship=b ? pay=a"),
        ("a ? ship=b", "a ship=b"),
        ("a ?", "a+ship=b ?"),
        ("a ?+ship=b", "a ship=b+?"),
        ("a+? ship=b", "a+ship=b+?"),
    ],
)
@with_chat
async def test_change_to_agents_that_have_begun_rolls_back(chat, old, new):
    status, reason = await deploy(chat, old, new)
    assert status == "compensated"
    assert effects == ["a", "undo a"]
    assert reason.endswith(("before such a deploy", "a name="))


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("pay=a ?", "pay=a ? ship=b", "a?b"),
        ("a ? ship=b", "a ? ship=c", "a?c"),
        ("pay=a ?", "fee=b pay=a ?", "ab?"),
        ("pay=a+?", "pay=a+?+ship=b", "a?b"),
    ],
)
@with_chat
async def test_other_changes_take_effect(chat, old, new, expected):
    assert await deploy(chat, old, new) == COMMITTED
    assert effects == list(expected)


@with_chat
async def test_new_agent_runs_before_an_approved_stage(chat):
    await chat.start(chat.sequence(stage("a"), asking("b")), True)
    chat.root = chat.sequence(agent("check", "c"), stage("a"), asking("b"))
    assert await chat.answer(0) == COMMITTED
    assert effects == ["a", "c", "b"]


@with_chat
async def test_renamed_stage_after_the_outcome_does_not_send_again(chat):
    def order(name):
        mail = saga_stage(post, name=name, request=lambda state: Letter("mail"))
        return chat.sequence(stage("a"), after_commit=[mail, agent("survey", ("approve", {}))])

    await chat.start(order("mail"), True)
    chat.root = order("receipt")
    assert await chat.answer(0) == COMMITTED
    assert effects == ["a", "post mail"]
    assert "an agent was renamed" in chat.state["saga_after_error"]


@with_chat
async def test_removal_of_a_finished_agent_rolls_back(chat):
    await chat.start(chat.sequence(agent("first", "a"), asking("b")), True)
    chat.root = chat.sequence(asking("b"))
    assert (await chat.answer(0))[0] == "compensated"
    assert effects == ["a", "undo a"]


@pytest.mark.parametrize(("old", "new"), [("a", "b"), ("a", "w/a"), ("w/a", "v/a"), ("w/a", "w/b"), ("w/a", "w/v/a")])
@with_chat
async def test_answer_starts_no_saga_in_a_renamed_or_moved_sequence(chat, old, new):
    def app(path):
        name, _, rest = path.partition("/")
        if rest:
            return Workflow(name=name, edges=[("START", app(rest))])
        return chat.sequence(stage("a"), asking("b"), name=name)

    await chat.start(app(old), True)
    chat.root = app(new)
    with pytest.raises(AmendsError, match="renamed or moved"):
        await chat.answer(0, confirmed=False)
    await chat.rehearsal.settled(chat.state["saga_id"])
    assert effects == ["a", "undo a"]
