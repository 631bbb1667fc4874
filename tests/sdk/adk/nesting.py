"""The places where one agent can run another: tools, nodes, transfers and fields."""

from google.adk.agents import LlmAgent, LoopAgent
from google.adk.tools import AgentTool
from google.adk.workflow import Workflow

from tests.sdk.adk.apps import Custom
from tests.sdk.adk.chat import Model, agent


def in_workflow(sequence):
    return Workflow(name="flow", edges=[("START", sequence)])


DELEGATE = ("helper", {"request": "go"})


PLACES = {
    "agent_tool": lambda chat, helper: agent("boss", DELEGATE, tool=AgentTool(helper)),
    "single_turn": lambda chat, helper: agent("boss", DELEGATE, sub_agents=[helper.clone({"mode": "single_turn"})]),
    "outside_sub_agents": lambda chat, helper: Custom(name="boss", held=[helper]),
    "loop": lambda chat, helper: LoopAgent(name="boss", sub_agents=[helper], max_iterations=2),
}


NESTINGS = {
    **PLACES,
    "direct": lambda chat, helper: helper,
    "loop_in_tool": lambda chat, helper: PLACES["agent_tool"](
        chat, LoopAgent(name="helper", sub_agents=[helper.clone({"name": "looped"})], max_iterations=2)
    ),
}


def holding(*agents):
    return Custom(name="helper", held=list(agents))


def as_node(chat, helper, **options):
    async def run_helper(request: str, tool_context):
        await tool_context.run_node(helper, request, **options)

    run_helper.__name__ = helper.name
    return agent("boss", DELEGATE, tool=run_helper)


def transfer(name):
    return "transfer_to_agent", {"agent_name": name}


def router(*agents, name="router"):
    """Return an agent that transfers to its last sub-agent."""
    return LlmAgent(name=name, model=Model(calls=[transfer(agents[-1].name)]), sub_agents=list(agents))
