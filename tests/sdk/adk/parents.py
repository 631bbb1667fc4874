"""Code above a sequence that runs it once for each order."""

from google.adk.agents import BaseAgent, LlmAgent, SequentialAgent
from google.adk.events import Event
from google.genai import types

from amends.adk import saga_stage
from tests.sdk.adk.chat import Job, Model, work


def step(name, read=lambda state: state["item"], suffix=""):
    return saga_stage(work, name=name + suffix, request=lambda state: Job(f"{name} {read(state)}"))


def charge(suffix=""):
    return saga_stage(work, name="charge" + suffix, request=lambda state: Job("charge"), require_confirmation=True)


def order(chat, read=lambda state: state["item"], **options):
    return chat.sequence(step("reserve", read), charge(), step("ship", read), **options)


async def finish(chat, root, **options):
    """Start the app, resume it after a crash, and approve each question once."""
    outcome = await chat.start(root, True, **options)
    answered = 0
    for _ in range(8):
        if chat.process.dead:
            outcome = await chat.resume()
        elif answered < len(chat.questions):
            outcome = await chat.answer(answered)
            answered += 1
    return outcome


def custom(code, *children):
    """Return an app whose custom agent runs the agents, and stores the texts and changes, that `code` yields."""

    class Custom(BaseAgent):
        async def _run_async_impl(self, ctx):
            for each in code(ctx.session.state):
                if not isinstance(each, BaseAgent):
                    fields = {"state": each} if isinstance(each, dict) else {"content": types.ModelContent(each)}
                    yield Event(author=self.name, invocation_id=ctx.invocation_id, **fields)
                    continue
                is_paused = False
                async for event in each.run_async(ctx):
                    yield event
                    is_paused |= ctx.should_pause_invocation(event)
                if is_paused:
                    return

    return SequentialAgent(name="shop", sub_agents=[Custom(name="buyer", sub_agents=list(children))])


def calling(sequence, calls, **options):
    async def place(items: list[str], tool_context):
        for item in items:
            tool_context.state["item"] = item
            await tool_context.run_node(sequence, **options)
        return {"status": tool_context.state["saga_status"]}

    return LlmAgent(name="clerk", model=Model(calls=calls), tools=[place])


def placing(*items):
    return ("place", {"items": list(items)})
