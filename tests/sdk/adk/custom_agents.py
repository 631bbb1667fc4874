"""Custom agents inside a sequence, which ADK runs again from their start after a resume."""

from typing import Any

from google.adk.agents import BaseAgent
from google.adk.agents.base_agent import BaseAgentState
from google.adk.events import Event, EventActions
from google.genai import types

from amends.adk import current_saga
from tests.sdk.adk.chat import Job, work
from tests.sdk.adk.outcomes import COMMITTED, UNPROVEN

FORMS = [True, "rerun"]
AFTER_A_SKIP = {True: UNPROVEN, "rerun": COMMITTED}
"""The outcome once a request has been taken for a finished turn's, by the value of `resume`."""


class Coded(BaseAgent):
    """Runs `code`, which yields a dict to change the state, actions or content to send, or an agent or its name."""

    code: Any

    async def _run_async_impl(self, ctx):
        async for each in self.code(ctx.session.state):
            if isinstance(each, str | BaseAgent):
                async for event in (self.find_agent(each) if isinstance(each, str) else each).run_async(ctx):
                    yield event
            elif isinstance(each, types.Content):
                yield Event(author=self.name, invocation_id=ctx.invocation_id, branch=ctx.branch, content=each)
            else:
                actions = EventActions(state_delta=each) if isinstance(each, dict) else each
                yield Event(author=self.name, invocation_id=ctx.invocation_id, branch=ctx.branch, actions=actions)


async def buy(name):
    await current_saga().call(name, work(Job(name)))


def changes(key):
    return lambda event: key in event.actions.state_delta


class Progress(BaseAgentState):
    done: int = 0


class Counting(BaseAgent):
    """Reads its progress from the session's state or its `agent_state`, and overwrites it after each step."""

    in_session: bool

    async def _run_async_impl(self, ctx):
        done = ctx.session.state.get("done", 0) if self.in_session else self._load_agent_state(ctx, Progress)
        for number in range(getattr(done, "done", done or 0), 3):
            await buy("abc"[number])
            actions = EventActions(**{"state_delta" if self.in_session else "agent_state": {"done": number + 1}})
            yield Event(author=self.name, invocation_id=ctx.invocation_id, branch=ctx.branch, actions=actions)


def in_turn(*children, name="buyer"):
    async def code(state):
        for each in children:
            yield each

    return Coded(name=name, code=code, sub_agents=list(children))


class Sets(BaseAgent):
    """Changes the state in place, without a state delta."""

    values: dict

    async def _run_async_impl(self, ctx):
        ctx.session.state.update(self.values)
        yield Event(author=self.name, invocation_id=ctx.invocation_id)
