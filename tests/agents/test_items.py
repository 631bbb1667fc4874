"""Each item of a custom agent's loop has its effects once, or the outcome says that it did not."""

import pytest
from google.adk.agents import BaseAgent, LoopAgent, ParallelAgent, SequentialAgent
from google.adk.events import Event, EventActions

from amends.adk import saga_stage
from tests.agents.chat import Job, effects, hooks, rehearsed, work
from tests.agents.test_reruns import may_crash
from tests.agents.test_restarts import Coded
from tests.agents.test_stages import COMMITTED

pytestmark = pytest.mark.slow


def looping(child, current, *, gives="item", midway=False, orders=("abc",), forwards=lambda event: True):
    """Return an agent that runs `child` for each item. It writes the item, its position or nothing to the state."""
    done, starts = set(), list(orders)

    class Loop(BaseAgent):
        async def _run_async_impl(self, ctx):
            items = starts.pop(0) if len(starts) > 1 else starts[0]
            for position, item in enumerate([each for each in items if not (midway and each in done)]):
                current.append(item)
                if gives:
                    actions = EventActions(state_delta={gives: item if gives == "item" else position})
                    yield Event(author=self.name, invocation_id=ctx.invocation_id, actions=actions)
                async for event in child.run_async(ctx):
                    if forwards(event):
                        yield event
                    if event.long_running_tool_ids:
                        return
                done.add(item)
                await may_crash(item)

    return Loop(name="buyer", sub_agents=[child])


async def finish(chat, root, crash="", resumable=True):
    """Start the app, and resume it after a crash or a question."""
    hooks[f"crash {crash}"] = chat.kill
    outcome = await chat.start(root, resumable)
    for _ in range(6):
        if chat.process.dead:
            outcome = await chat.resume()
        elif chat.events[-1].long_running_tool_ids or outcome[0] == "running":
            outcome = await chat.answer(-1)
    return outcome


@pytest.mark.parametrize("kind", ["sequential", "loop", "parallel", "parallel with code"])
@pytest.mark.parametrize(("crash", "resume"), [("", True), ("b", "rerun")])
@rehearsed
async def test_each_agent_of_a_group_runs_for_each_item(chat, kind, crash, resume):
    async def code(state):
        yield {"seen": True}

    stages = [saga_stage(work, name=name, request=lambda state, name=name: Job(state["item"] + name)) for name in "xy"]
    stages += [Coded(name="code", code=code)] * ("code" in kind)
    group = {"sequential": SequentialAgent, "loop": LoopAgent}.get(kind, ParallelAgent)
    child = group(name="group", sub_agents=stages, **{"max_iterations": 1} if kind == "loop" else {})
    outcome = await finish(chat, chat.sequence(looping(child, []), resume=resume), crash)
    assert (outcome, sorted(effects)) == (COMMITTED, ["ax", "ay", "bx", "by", "cx", "cy"])
