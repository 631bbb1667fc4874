"""Tests the names and texts of `_internals` on real agents, so that a changed ADK is refused before it commits wrongly.

`TASK_COMPLETED` has no test, because only a live connection reads it. An agent that does not call it rolls back.

Its runs appear in ADK's traces under the app `amends_self_check`.
"""

from __future__ import annotations

import asyncio
import logging
import warnings
from copy import copy
from functools import cache
from threading import Lock
from typing import TYPE_CHECKING, Any

import google.adk
from google.adk.agents.context_cache_config import ContextCacheConfig
from google.adk.agents.llm_agent import LlmAgent
from google.adk.apps import App, ResumabilityConfig
from google.adk.auth import AuthConfig
from google.adk.events import Event, RequestInput
from google.adk.models.base_llm import BaseLlm
from google.adk.models.llm_response import LlmResponse
from google.adk.plugins.plugin_manager import PluginManager
from google.adk.runners import InMemoryRunner
from google.adk.sessions import BaseSessionService
from google.adk.tools.agent_tool import AgentTool
from google.adk.tools.base_tool import BaseTool
from google.adk.tools.exit_loop_tool import exit_loop
from google.genai import types

from amends._support.versions import warn_if_untested
from amends.adk import _internals as adk
from amends.errors import AmendsError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from google.adk.agents.base_agent import BaseAgent
    from google.adk.agents.context import Context
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.models.llm_request import LlmRequest

log = logging.getLogger("amends.adk")

TESTED_VERSION = "2.17"
_ADVICE = f'upgrade amends, or run: pip install "google-adk=={TESTED_VERSION}.*"'
_CHECKING = Lock()  # Overlapping `catch_warnings` blocks would leave their filter behind.


@cache
def check_adk() -> None:
    """Raise `AmendsError` unless the installed ADK behaves as `_internals` expects. A success is remembered."""
    version = google.adk.__version__
    refusal = f"amends.adk cannot follow google-adk {version}, which fails its self-check"
    try:
        with _CHECKING, warnings.catch_warnings(action="ignore"):  # ADK warns about its own experimental features.
            results = asyncio.run(_probe())
    except Exception as error:
        raise AmendsError(f"{refusal}: {_ADVICE}") from error
    if failed := [name for name, is_right in results.items() if not is_right]:
        raise AmendsError(f"{refusal} ({', '.join(failed)}): {_ADVICE}")
    warn_if_untested(log, "google-adk", version, TESTED_VERSION)


class _Model(BaseLlm):
    """Makes all its calls in its first response."""

    model: str = "amends-self-check"
    calls: dict[str, dict[str, str]]
    request: Any = None

    async def generate_content_async(
        self, llm_request: LlmRequest, stream: bool = False
    ) -> AsyncGenerator[LlmResponse]:
        parts = [types.Part.from_function_call(name=name, args=args) for name, args in self.calls.items()]
        self.calls = {}
        self.request = llm_request
        usage = types.GenerateContentResponseUsageMetadata(prompt_token_count=0, candidates_token_count=0)
        yield LlmResponse(content=types.ModelContent(parts or "done"), usage_metadata=usage)


class _Node(adk.NodeAgent):
    """Asks a question as a node. In an `AgentTool`, it reports the calls around it."""

    async def _run_as_node(self, ctx: Context, node_input: Any) -> AsyncGenerator[Any]:
        yield RequestInput(message="self-check", response_schema=None)

    async def _run_async_impl(self, ctx: InvocationContext) -> AsyncGenerator[Event]:
        call_count = len(adk.calling_tools(ctx))
        yield Event(author=self.name, content=types.ModelContent(str(call_count)))


async def _run(agent: LlmAgent) -> list[Event]:
    app = App(name="amends_self_check", root_agent=agent, resumability_config=ResumabilityConfig(is_resumable=True))
    app.context_cache_config = ContextCacheConfig()  # Without it, ADK logs advice for an agent that can transfer.
    runner = InMemoryRunner(app=app)
    session = await runner.session_service.create_session(app_name=app.name, user_id="u", state={"key": "<value>"})
    events = runner.run_async(user_id="u", session_id=session.id, new_message=types.UserContent("go"))
    return [event async for event in events]


async def _probe() -> dict[str, bool]:
    hooks = {PluginManager: "run_on_event_callback", BaseSessionService: "append_event", BaseTool: "_get_declaration"}
    checks = {name: hasattr(owner, name) for owner, name in hooks.items()}
    return checks | await _probe_sub_agents() | await _probe_questions()


async def _probe_sub_agents() -> dict[str, bool]:
    def sub_agent(mode: Any, model: _Model) -> BaseAgent:
        return LlmAgent(name=mode, mode=mode, model=model)

    task = _Model(calls={adk.FINISH_TASK: {adk.TASK_RESULT: "done"}})
    model = _Model(calls={"task": {"request": "go"}})
    agents = [sub_agent("single_turn", _Model(calls={})), sub_agent("task", task), sub_agent("chat", _Model(calls={}))]
    events = await _run(LlmAgent(name="caller", model=model, sub_agents=agents, tools=[exit_loop], instruction="{key}"))
    tools = model.request.tools_dict
    calls_by_event = (event.get_function_calls() for event in events)
    (call,) = next(calls for calls in calls_by_event if calls)
    (output,) = (event for event in events if event.output is not None)
    return {
        "sub-agent tools": all(adk.sub_agent_mode(tools[mode]) == mode for mode in ("single_turn", "task")),
        "tool names": {adk.EXIT_LOOP, adk.TRANSFER_TO_AGENT} <= tools.keys(),
        "task result": output.output == {adk.TASK_RESULT: "done"},
        "call ids": str(call.id).startswith(adk.CALL_ID_PREFIX) and adk.is_under_call(output.branch, call.id),
        "node paths": adk.node_name(output.node_info.path) == "task",
        "placeholders": adk.PLACEHOLDER.findall("{key}") == ["key"] and "<value>" in str(model.request.config),
    }


async def _probe_questions() -> dict[str, bool]:
    checks = {"node interruption": False, "sub-agent error": False}
    caller: Any = LlmAgent(name="caller", sub_agents=[LlmAgent(name="helper", mode="single_turn")])

    async def fail(*_arguments: object, **_options: object) -> None:
        raise RuntimeError("cause")

    async def ask(request: str, tool_context: Context) -> str:
        checks["event queue"] = hasattr(tool_context.get_invocation_context(), adk.NO_EVENT_QUEUE)
        # A node that really fails would put a traceback in the user's log.
        context = copy(tool_context)
        vars(context)["run_node"] = fail
        reply = await caller.tools[0].run_async(args={}, tool_context=context)
        checks["sub-agent error"] = reply == f"{adk.SUB_AGENT_ERROR}cause"
        try:
            await tool_context.run_node(_Node(name="node"))
        except BaseException as error:  # noqa: BLE001 - ADK does not export the class
            checks["node interruption"] = adk.is_interruption(error)
        scheme = {"type": "apiKey", "in": "header", "name": "key"}
        tool_context.request_credential(AuthConfig.model_validate({"auth_scheme": scheme}))
        tool_context.request_confirmation(hint=request)
        return request

    model = _Model(calls={name: {"request": "go"} for name in ("ask", "inner")})
    events = await _run(LlmAgent(name="asker", model=model, tools=[ask, AgentTool(_Node(name="inner"))]))
    calls = {str(call.name): call for event in events for call in event.get_function_calls()}
    results = {result.name: result.response for event in events for result in event.get_function_responses()}
    targets = {adk.target_id(calls[name]) for name in (adk.CONFIRMATION, adk.CREDENTIAL)}
    return checks | {
        "questions": calls.keys() == {"ask", "inner", *adk.QUESTIONS} and targets == {calls["ask"].id},
        "confirmation": any(adk.TOOL_CONFIRMATION in (call.args or {}) for call in calls.values()),
        "AgentTool context": results["inner"] == {"result": "1"},
    }
