"""What the events could not prove is refused as early as possible, with an error that says what to write instead."""

import pytest
from google.adk.agents import LiveRequestQueue, LlmAgent, LoopAgent, SequentialAgent
from google.adk.agents.run_config import RunConfig
from google.adk.runners import InMemoryRunner
from google.adk.sessions.base_session_service import GetSessionConfig
from google.adk.tools import AgentTool
from google.adk.workflow import Workflow, node
from pydantic import BaseModel, Field, SecretStr

from amends import AmendsError, DefinitionError
from amends.adk import SagaSequence, current_saga, saga_stage
from tests.sdk.adk.apps import Custom
from tests.sdk.adk.chat import Job, agent, effects, hooks, with_chat, work
from tests.sdk.adk.custom_agents import Coded, buy
from tests.sdk.adk.nesting import DELEGATE, as_node, holding, in_workflow, router
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.stages import Plan, asking, planner, stage


class Card(BaseModel):
    number: SecretStr


class Parcel(BaseModel):
    note: str = Field(exclude=True)


class Parcels(BaseModel):
    parcels: list[Parcel]


class Conditional(BaseModel):
    note: str = Field(exclude_if=lambda note: "door" in note)


def order(*agents, **options):
    return SagaSequence(name="order", coordinator="unset", sub_agents=list(agents), **options)


def unnamed():
    return saga_stage(work, input_key="plan")


def workflow_tool():
    return Workflow(name="flow", input_schema=Plan, edges=[("START", agent("clerk"))])


CONSTRUCTORS = {
    "question below a custom agent": (lambda: order(Custom(name="c", sub_agents=[asking("a")])), "ask before c"),
    "question in a custom follower": (
        lambda: order(after_commit=[Custom(name="c", sub_agents=[agent("clerk")])]),
        "use SequentialAgent",
    ),
    "question under a custom parent": (lambda: Custom(name="c", sub_agents=[order(asking("a"))]), "node of a Workflow"),
    "question in a single-turn agent": (
        lambda: order(agent("boss", sub_agents=[agent("clerk", mode="single_turn")])),
        'set mode="chat"',
    ),
    "single-turn parent": (lambda: LlmAgent(name="desk", mode="single_turn", sub_agents=[order()]), 'set mode="chat"'),
    "task": (lambda: order(agent("clerk", mode="task")), "remove that argument"),
    "no plugins": (
        lambda: order(agent("boss", tool=AgentTool(agent("clerk"), include_plugins=False))),
        "remove include_plugins=False",
    ),
    "workflow as a tool": (lambda: order(agent("boss", tool=workflow_tool())), "a sub-agent or an AgentTool"),
    "secret plan": (lambda: order(planner(output_schema=Card)), r"Field\(repr=False\)"),
    "nested excluded field": (lambda: order(planner(output_schema=Parcels)), r"Field\(repr=False\)"),
    "plan in a tool": (
        lambda: order(agent("boss", tool=AgentTool(planner(output_schema=Conditional)))),
        r"Field\(repr=False\)",
    ),
    "two unnamed stages": (lambda: order(unnamed(), unnamed()), 'name="work_2"'),
}


@pytest.mark.parametrize("case", CONSTRUCTORS)
def test_constructor_refuses_what_the_tree_shows(case):
    build, advice = CONSTRUCTORS[case]
    with pytest.raises(DefinitionError, match=advice):
        build()


def from_node(sequence):
    @node(rerun_on_resume=True)
    async def place(ctx):
        await ctx.run_node(sequence)

    return in_workflow(place)


def calling(inner, name="root"):
    return agent(name, (inner.name, {"request": "go"}), tool=AgentTool(inner))


def from_function(sequence):
    async def place(tool_context):
        await AgentTool(sequence).run_async(args={"request": "go"}, tool_context=tool_context)

    return agent("root", ("place", {}), tool=place)


def grouped(sequence):
    return SequentialAgent(name="group", sub_agents=[sequence])


LAYOUTS = {
    "run_node": (from_node, "make it a node of a Workflow"),
    "inside a node": (lambda sequence: in_workflow(grouped(sequence)), "make it a node itself"),
    "single-turn router": (lambda sequence: in_workflow(router(sequence)), 'set mode="chat"'),
    "single-turn caller": (lambda sequence: in_workflow(calling(sequence)), 'set mode="chat"'),
    "group in a tool": (lambda sequence: calling(grouped(sequence)), "directly to a model"),
    "tool in a tool": (lambda sequence: calling(calling(sequence, "buyer")), "directly to a model"),
    "tool in a function": (from_function, "directly to a model"),
    "field of a custom agent": (holding, "put it in that agent's sub_agents"),
    "secret plan outside": (
        lambda sequence: SequentialAgent(
            name="app", sub_agents=[planner('{"number": "1"}', output_schema=Card), sequence]
        ),
        r"Field\(repr=False\)",
    ),
}


@pytest.mark.parametrize("case", LAYOUTS)
@with_chat
async def test_layout_is_refused_before_a_saga_opens(chat, case):
    place, advice = LAYOUTS[case]
    with pytest.raises(DefinitionError, match=advice):
        await chat.start(place(chat.sequence(stage("a"))), True)
    assert [each async for each in chat.rehearsal.client.list()] == []


@with_chat
async def test_sequence_in_a_tool_cannot_end_with_a_plan(chat):
    with pytest.raises(DefinitionError, match="end its sub_agents with a stage"):
        await chat.start(calling(chat.sequence(stage("a"), planner(output_schema=Plan))))
    assert effects == []


@with_chat
async def test_partly_loaded_session_is_refused(chat):
    config = RunConfig(get_session_config=GetSessionConfig(num_recent_events=3))
    with pytest.raises(DefinitionError, match="remove get_session_config"):
        await chat.start(chat.sequence(stage("a")), run_config=config)
    assert effects == []


@with_chat
async def test_live_session_is_refused(chat):
    chat.root = chat.sequence(stage("a"))
    chat.resumable = False
    events = chat.runner().run_live(user_id="u", session_id="s", live_request_queue=LiveRequestQueue())
    with pytest.raises(DefinitionError, match="use run_async"):
        await chat.process.consume(events, chat.events.append)
    assert effects == []


def in_own_runner(chat, helper):
    async def run_helper(request: str):
        await InMemoryRunner(helper).run_debug(request, quiet=True)

    return agent("boss", ("run_helper", DELEGATE[1]), tool=run_helper)


@pytest.mark.parametrize("run", [as_node, in_own_runner])
@with_chat
async def test_tool_that_runs_an_agent_itself_rolls_back(chat, run):
    status, reason = await chat.start(in_workflow(chat.sequence(stage("a"), run(chat, agent("helper", "b")))))
    assert status == "compensated"
    assert reason.endswith("an AgentTool")
    assert effects == ["a", "undo a"]


@with_chat
async def test_custom_agent_that_restarts_after_a_sub_agent_rolls_back(chat):
    hooks["b"] = chat.kill
    await chat.start(chat.sequence(Custom(name="buyer", sub_agents=[stage("a"), stage("b")])), True)
    _, reason = await chat.resume()
    assert reason.endswith("or call the steps with current_saga()")
    assert effects == ["a", "b", "undo b", "undo a"]


@pytest.mark.parametrize("keeps", [True, False])
@with_chat
async def test_restarted_code_must_keep_the_step_that_it_skips(chat, keeps):
    async def code(state):
        if not state.get("bought"):
            await buy("a")
            yield {"bought": True}
        elif keeps:
            current_saga().keep("a")
        await buy("b")

    hooks["b"] = chat.kill
    await chat.start(chat.sequence(Coded(name="buyer", code=code)), True)
    status, reason = await chat.resume()
    assert (status, reason.rpartition(": ")[2].partition(";")[0]) == (COMMITTED if keeps else ("compensated", "a"))
    assert effects == ["a", "b", "undo b", "undo a"][: 2 if keeps else 4]


@with_chat
async def test_custom_parent_that_restarts_gets_no_saga(chat):
    hooks["a"] = chat.kill
    await chat.start(Custom(name="buyer", sub_agents=[chat.sequence(stage("a"), stage("b"))]), True)
    with pytest.raises(AmendsError, match="make it a node of a Workflow"):
        await chat.resume()
    await chat.rehearsal.settled(chat.state["saga_id"])
    assert effects == ["a", "undo a"]


@pytest.mark.parametrize("group", [grouped, lambda each: LoopAgent(name="group", sub_agents=[each], max_iterations=1)])
@with_chat
async def test_group_that_code_outside_the_tree_runs_again_is_refused(chat, group):
    held = group(chat.sequence(stage("a")))
    with pytest.raises(DefinitionError, match="put group in the sub_agents"):
        await chat.start(holding(held, held), True)
    assert effects == ["a"]


@with_chat
async def test_group_that_code_outside_the_tree_restarts_for_another_item_rolls_back(chat):
    items = ["tea", "cup"]
    ship = saga_stage(work, request=lambda state: Job(state["item"]))
    held = grouped(chat.sequence(stage("a"), ship))

    async def code(state):
        yield {"item": items.pop(0)}
        yield held

    hooks["a"] = chat.kill
    await chat.start(Coded(name="buyer", code=code), True)
    assert (await chat.resume())[1].endswith("connect it with sub_agents")
    assert effects == ["a", "undo a"]


@with_chat
async def test_single_turn_agent_that_restarts_after_a_call_rolls_back(chat):
    helper = agent("helper", "a", "b", mode="single_turn", asks=False)
    hooks["b"] = chat.kill
    await chat.start(in_workflow(chat.sequence(agent("boss", DELEGATE, sub_agents=[helper]))), True)
    assert (await chat.resume())[1].endswith('set mode="chat"')
    assert effects == ["a", "b", "undo b", "undo a"]
