"""The three behaviours of ADK that the adapter relies on, and that ADK does not document.

1. The runner gives an answer to the agent that asked, unless that is below an agent in task mode. It then starts at
   that one's parent. `Link` uses this to bring an answer to the sequence. If it changes, an approved step raises
   `NotInSagaError`.
2. An agent reads `session.events` when it runs, and continues from the last event of its branch. `present_answers`
   reorders the run's copy of that list. If this changes, a call stays without a result, and the saga rolls back.
3. An `AgentTool` gives its agent an artifact service whose `tool_context` is the call. `calling_tool` reads it. If it
   changed, a replayed call would place its order again, so `check_calling_tool` tests it before the first saga.

`tests/sdk/adk/test_undocumented.py` tests each one.
"""

import asyncio
import contextvars
from collections.abc import AsyncGenerator

from google.adk.agents import BaseAgent
from google.adk.agents.context import Context
from google.adk.agents.invocation_context import InvocationContext
from google.adk.events import Event
from google.adk.sessions import InMemorySessionService, Session
from google.adk.tools.agent_tool import AgentTool
from google.genai import types

from amends.adk._events import TRANSFER, USER, ToolCall, metadata, new_event, tool_calls
from amends.errors import AmendsError


class Link(BaseAgent):
    """The `parent_agent` of a sequence's agents. It never runs."""

    mode: str = "task"


def present_answers(ctx: InvocationContext, events: list[Event]) -> None:
    """In this run's copy of the session, move a saga's interrupted calls and unused answers to the end.

    ADK reads only the user's last message, and only on the branch of its first answer. If two parallel stages get their
    answers in two messages, one of them would otherwise never continue.
    """
    for event in events:
        event.actions.transfer_to_agent = metadata(event).get(TRANSFER, event.actions.transfer_to_agent)

    answered = [call for call in tool_calls(events) if call.answer]
    last_by_branch = {event.branch: event for event in events if event.content and event.author != USER}
    interrupted = [
        event for event in last_by_branch.values() if event.get_function_calls() and not event.long_running_tool_ids
    ]

    arranged: list[Event] = []
    for event in ctx.session.events:
        if event.author == USER and event.invocation_id == ctx.invocation_id:
            arranged += _with_used_answers(ctx, event, answered)
        elif all(event is not other for other in interrupted):
            arranged.append(event)
    arranged += interrupted

    unused: dict[str | None, list[types.Part]] = {}
    for question in answered:
        if not question.is_done:
            unused.setdefault(question.event.branch, []).append(types.Part(function_response=question.answer))
    for branch, parts in unused.items():
        content = types.Content(role=USER, parts=parts)
        arranged.append(Event(invocation_id=ctx.invocation_id, author=USER, branch=branch, content=content))
    ctx.session.events[:] = arranged


def _with_used_answers(ctx: InvocationContext, message: Event, answered: list[ToolCall]) -> list[Event]:
    """Return what is left of a user's message without its unused and repeated answers."""

    def stays(response: types.FunctionResponse | None) -> bool:
        questions = [question for question in answered if response and question.call.id == response.id]
        return not questions or any(question.is_done and question.answer is response for question in questions)

    parts = message.content.parts if message.content else None
    if kept := [part for part in parts or () if stays(part.function_response)]:
        return [message.model_copy(update={"content": types.Content(role=USER, parts=kept)})]
    return [new_event(ctx, message.actions)] if message.actions.state_delta else []


def calling_tool(ctx: InvocationContext) -> Context | None:
    """Return the context of the `AgentTool` call that runs an invocation, if there is one."""
    caller = getattr(ctx.artifact_service, "tool_context", None)
    return caller if isinstance(caller, Context) else None


class _Probe(BaseAgent):
    """Notes which call it can see from inside an `AgentTool`."""

    caller: Context | None = None
    has_passed: bool = False

    async def _run_async_impl(self, ctx: InvocationContext) -> AsyncGenerator[Event]:
        self.has_passed = self.caller is calling_tool(ctx)
        yield new_event(ctx)


_passed_checks: set[str] = set()


async def check_calling_tool() -> None:
    """Run an empty agent in an `AgentTool`, once in a process, and raise unless `calling_tool` finds the call."""
    if _passed_checks:
        return

    probe = _Probe(name="amends_probe")
    session = Session(id=probe.name, app_name=probe.name, user_id=probe.name)
    sessions = InMemorySessionService()
    probe.caller = Context(InvocationContext(session_service=sessions, invocation_id="1", agent=probe, session=session))
    call = AgentTool(probe, include_plugins=False).run_async(args={"request": "probe"}, tool_context=probe.caller)
    await asyncio.create_task(call, context=contextvars.Context())  # Its spans stay out of the user's trace.

    if not probe.has_passed:
        raise AmendsError(
            "this version of google-adk hides an AgentTool's call from its agent, so a resume could place an order "
            "twice: install google-adk 2.18"
        )
    _passed_checks.add(probe.name)
