"""Custom agents inside a sequence, which ADK runs again from their start after a resume."""

from typing import Any

from google.adk.agents import BaseAgent
from google.adk.events import Event, EventActions
from google.genai import types

from amends.adk import current_saga
from tests.sdk.adk.chat import Job, work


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


class Sets(BaseAgent):
    """Changes the state in place, without a state delta."""

    values: dict

    async def _run_async_impl(self, ctx):
        ctx.session.state.update(self.values)
        yield Event(author=self.name, invocation_id=ctx.invocation_id)
