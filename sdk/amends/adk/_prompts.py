"""Tells a model's turns apart by their prompts, for an input that no event holds, such as a Python variable.

A prompt is a set of digests: one of the resolved instruction, and one of each text that the `before_model_callback`s
add. A turn records the prompt of its first request. A resume previews the next one without calling the model.
"""

from __future__ import annotations

import inspect
import logging
from collections import Counter
from copy import deepcopy
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeGuard

from google.adk.agents.context import Context
from google.adk.agents.llm_agent import LlmAgent
from google.adk.agents.readonly_context import ReadonlyContext
from google.adk.models.llm_request import LlmRequest
from google.adk.utils.instructions_utils import inject_session_state
from google.genai import types

from amends.adk._steps import digest

if TYPE_CHECKING:
    from collections.abc import Callable

    from google.adk.agents.base_agent import BaseAgent
    from google.adk.agents.invocation_context import InvocationContext

log = logging.getLogger("amends.adk")

_CONVERSATION = "[the conversation]"


@dataclass(frozen=True, slots=True)
class Prompt:
    """A request that the callbacks have yet to change in place."""

    instruction: str
    request: LlmRequest
    before: list[str]
    """The texts of the request before the callbacks."""

    def digests(self) -> list[str]:
        before, after = Counter(self.before), Counter(_texts(self.request))
        added = list(after - before)
        for text in sorted(before - after, key=len, reverse=True):  # A callback has extended or removed it.
            added = [each.removeprefix(text) if each.startswith(text) else each.removesuffix(text) for each in added]
        return sorted({digest("instruction", self.instruction), *(digest(each.strip()) for each in added)})


def builds_prompt(agent: BaseAgent) -> TypeGuard[LlmAgent]:
    """Return whether the user's code has a part in an agent's requests."""
    return isinstance(agent, LlmAgent) and bool(
        callable(agent.instruction) or agent.before_agent_callback or agent.before_model_callback
    )


async def prompt_of(agent: LlmAgent, ctx: InvocationContext, request: LlmRequest) -> Prompt:
    instruction, context = "", ReadonlyContext(ctx)
    if callable(agent.instruction):
        result = agent.instruction(context)
        instruction = await result if inspect.isawaitable(result) else result
    elif agent.before_agent_callback:  # It can put the item in the state.
        instruction = await inject_session_state(agent.instruction, context)
    return Prompt(instruction, request, _texts(request))


async def preview(agent: LlmAgent, ctx: InvocationContext) -> set[str] | None:
    """Return the prompt of a turn that starts now, or None if a callback fails or answers for the model."""
    session = ctx.session.model_copy(update={"events": [*ctx.session.events]})
    ctx = ctx.model_copy(update={"session": session})
    request = LlmRequest(contents=[types.Content(role="user", parts=[types.Part(text=_CONVERSATION)])])
    request.append_instructions([_CONVERSATION])
    try:
        session.state = deepcopy(session.state)
        context = Context(ctx)
        for callback in agent.canonical_before_agent_callbacks:
            if await _call(callback, callback_context=context):
                return None
        prompt = await prompt_of(agent, ctx, request)
        for each in agent.canonical_before_model_callbacks:
            if await _call(each, callback_context=context, llm_request=request):
                return None
    except Exception:
        log.debug("cannot preview the prompt of %s", agent.name, exc_info=True)
        return None
    return set(prompt.digests())


async def _call(function: Callable[..., Any], **arguments: Any) -> Any:
    """Pass the arguments by name if the function accepts that, and otherwise by position, as ADK does."""
    try:
        inspect.signature(function).bind(**arguments)
    except (TypeError, ValueError):
        result = function(*arguments.values())
    else:
        result = function(**arguments)
    return await result if inspect.isawaitable(result) else result


def _texts(request: LlmRequest) -> list[str]:
    system: object = getattr(request.config, "system_instruction", None)
    contents = [*request.contents, *([system] if isinstance(system, types.Content) else [])]
    texts = [part.text for each in contents for part in each.parts or []]
    return [each for each in (system, *texts) if each and isinstance(each, str)]
