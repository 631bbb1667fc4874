"""Every private ADK name, patch of ADK and ADK text that the adapter relies on. `_self_check` tests them."""

from __future__ import annotations

import asyncio
import re
from functools import cache, wraps
from importlib import import_module
from typing import TYPE_CHECKING, Any, TypeGuard, cast
from weakref import WeakValueDictionary

from google.adk.agents.base_agent import BaseAgent
from google.adk.agents.context import Context
from google.adk.agents.llm_agent import LlmAgent
from google.adk.sessions.sqlite_session_service import SqliteSessionService
from google.adk.sessions.state import State
from google.adk.tools.agent_tool import AgentTool

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping

    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event
    from google.adk.plugins.plugin_manager import PluginManager
    from google.adk.sessions import BaseSessionService, Session
    from google.adk.tools.base_tool import BaseTool
    from google.genai import types

CONFIRMATION = "adk_request_confirmation"
CREDENTIAL = "adk_request_credential"
QUESTIONS = (CONFIRMATION, CREDENTIAL, "adk_request_input")
"""ADK pauses at a call with one of these names, even if it has an answer."""
ORIGINAL_CALL = "originalFunctionCall"
"""The argument of a `CONFIRMATION` call that holds the call to approve."""
TOOL_CONFIRMATION = "toolConfirmation"
"""The argument of a `CONFIRMATION` call that holds the hint and the payload."""
EXIT_LOOP = "exit_loop"
"""The tool with which a model ends a loop."""
TRANSFER_TO_AGENT = "transfer_to_agent"
"""The tool with which a model passes control to another agent."""
FINISH_TASK = "finish_task"
"""The tool that ends the turn of a task agent."""
TASK_COMPLETED = "task_completed"
"""The tool that ends the turn of a live agent."""
TASK_RESULT = "result"
"""The argument of `FINISH_TASK` for an output that is not an object."""
CALL_ID_PREFIX = "adk-"
"""Starts the id of a call if no model has chosen that id."""
ID_SEPARATOR = "@"
"""Separates a name from a call's id in a branch, and from a run's id in a node path."""
SUB_AGENT_ERROR = "Error running sub-agent: "
"""Starts the tool result that stands for a sub-agent's exception."""
NO_EVENT_QUEUE = "_event_queue"
"""Occurs in the error of a node that cannot start, because the root agent is not a node."""
PLACEHOLDER = re.compile(r"(?<![$\\{])\{+\s*([\w:]+)\??\s*\}")
"""Matches the state keys that ADK fills into an instruction."""


def _deprecated_agent(name: str) -> tuple[type[BaseAgent], ...]:
    """Return a class that ADK plans to remove as an argument of `isinstance`, which is empty once the class is gone."""
    try:
        return (getattr(import_module("google.adk.agents"), name),)
    except (ImportError, AttributeError):
        return ()


_LOOP_AGENT = _deprecated_agent("LoopAgent")
_PARALLEL_AGENT = _deprecated_agent("ParallelAgent")


def is_loop(agent: BaseAgent) -> bool:
    return isinstance(agent, _LOOP_AGENT)


def is_parallel_agent(agent: BaseAgent | None) -> TypeGuard[BaseAgent]:
    return isinstance(agent, _PARALLEL_AGENT)


def is_custom(agent: BaseAgent) -> bool:
    """Return whether the user's code decides which sub-agents run."""
    is_built_in = type(agent).__module__.startswith(("google.adk.", "amends.adk."))
    return not is_built_in and not isinstance(agent, (LlmAgent, *_PARALLEL_AGENT))


def is_interruption(error: BaseException) -> bool:
    """Return whether this is how a node reports its pause. ADK does not export the class."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_interruption, cast("BaseExceptionGroup[BaseException]", error).exceptions))
    return type(error).__name__ == "NodeInterruptedError"


def sub_agent_mode(tool: BaseTool) -> str | None:
    """Return "single_turn" or "task" for the tool that ADK derives from a sub-agent with that mode."""
    is_derived = isinstance(tool, AgentTool) and type(tool).__name__ in ("_SingleTurnAgentTool", "_TaskAgentTool")
    return getattr(cast("AgentTool", tool).agent, "mode", None) if is_derived else None


def has_own_session(tool: BaseTool) -> bool:
    return isinstance(tool, AgentTool) and not sub_agent_mode(tool)


def calling_tools(ctx: InvocationContext) -> list[Context]:
    """Return the contexts of the `AgentTool` calls around an invocation, outermost first."""
    tool = getattr(ctx.artifact_service, "tool_context", None)  # ADK forwards the artifacts to it.
    if not isinstance(tool, Context):
        return []
    return [*calling_tools(tool.get_invocation_context()), tool]


def task_completed() -> str:
    """Call this function once you have finished your task, so that the next agent can take over."""
    return "Task completion signaled."


def target_id(question: types.FunctionCall) -> str | None:
    """Return the id of the tool call that a confirmation or a login is for."""
    arguments: dict[str, Any] = question.args or {}
    if question.name == CONFIRMATION:
        return str(arguments.get(ORIGINAL_CALL, {}).get("id"))
    if question.name == CREDENTIAL:
        return str(arguments.get("functionCallId"))
    return ""


def is_under_call(branch: str | None, call_id: str | None) -> bool:
    """Return whether a node that this tool call started, such as a single-turn sub-agent, has the branch."""
    return f"{ID_SEPARATOR}{call_id}." in f"{branch}."


def is_call_branch(branch: str | None) -> bool:
    last_segment = (branch or "").rpartition(".")[2]
    return ID_SEPARATOR in last_segment


def node_name(path: str) -> str:
    last_segment = path.rpartition("/")[2]
    return last_segment.partition(ID_SEPARATOR)[0]


class NodeAgent(BaseAgent):
    """Lets a subclass override `_run_impl`, the only hook that gets a node's context, as `_run_as_node`."""

    def _run_impl(self, *, ctx: Context, node_input: Any) -> AsyncGenerator[Event]:
        return self._run_as_node(ctx, node_input)

    def _run_as_node(self, ctx: Context, node_input: Any) -> AsyncGenerator[Event]:
        return super()._run_impl(ctx=ctx, node_input=node_input)


@cache
def patch_state(report: Callable[[State, Mapping[str, object]], None]) -> None:
    """Pass each assignment to `report`, because ADK has no hook for one. The first `SagaSequence` installs this."""
    set_item = State.__setitem__
    update = State.update

    @wraps(set_item)
    def setting(self: State, key: str, value: object) -> None:
        set_item(self, key, value)
        report(self, {key: value})

    @wraps(update)
    def updating(self: State, delta: dict[str, Any]) -> None:
        update(self, delta)
        report(self, {key: delta[key] for key in delta})

    for name, wrapper in (("__setitem__", setting), ("update", updating)):
        setattr(State, name, wrapper)


@cache
def patch_run_node(watch: Callable[[Context, Any, object, Callable[[], Awaitable[Any]]], Awaitable[Any]]) -> None:
    """Run nodes through `watch`: ADK skips a finished one without any hook. The first `SagaSequence` installs this."""
    run_node = Context.run_node

    @wraps(run_node)
    async def running(self: Context, node: Any, *arguments: Any, **options: Any) -> Any:
        return await watch(self, node, options.get("run_id"), lambda: run_node(self, node, *arguments, **options))

    setattr(Context, run_node.__name__, running)


@cache
def patch_run_async(wrap: Callable[[BaseAgent, AsyncGenerator[Event]], AsyncGenerator[Event]]) -> None:
    """Pass each agent's events through `wrap`. The first resume that needs it installs this.

    A plugin can answer for an agent with only one event, and ADK has no other hook between an agent and its parent.
    """
    run_async = BaseAgent.run_async

    @wraps(run_async)
    def wrapper(self: BaseAgent, *arguments: Any, **options: Any) -> AsyncGenerator[Event]:
        return wrap(self, run_async(self, *arguments, **options))

    setattr(BaseAgent, "run_async", wrapper)  # noqa: B010 - type checkers refuse an assignment to a method


class _Serialized:
    """Replaces a service's `append_event`, and lets one write at a time use each `Session` object."""

    def __init__(self, service: BaseSessionService) -> None:
        self._append = service.append_event
        self._locks = WeakValueDictionary[int, asyncio.Lock]()
        self._writers: set[object] = set()

    async def __call__(self, session: Session, event: Event) -> Event:
        writer = (asyncio.current_task(), id(session))
        if writer in self._writers:  # A subclass retries or adds an event.
            return await self._append(session, event)
        async with self._locks.setdefault(id(session), asyncio.Lock()):
            self._writers.add(writer)
            try:
                return await self._append(session, event)
            finally:
                self._writers.remove(writer)


def serialize_appends(service: BaseSessionService) -> None:
    """Give a `SqliteSessionService` the lock that `DatabaseSessionService` has.

    It moves a session's `last_update_time` only after its commit, and takes a write in between for another process's.
    """
    if isinstance(service, SqliteSessionService) and not isinstance(vars(service).get("append_event"), _Serialized):
        vars(service)["append_event"] = _Serialized(service)


class _Keeping:
    """Replaces a manager's `run_on_event_callback`. No plugin could do this: ADK stops at the first with a result."""

    def __init__(self, plugins: PluginManager) -> None:
        self._run = plugins.run_on_event_callback

    async def __call__(self, *, invocation_context: InvocationContext, event: Event) -> Event | None:
        metadata = {key: value for key, value in (event.custom_metadata or {}).items() if key.startswith("amends.")}
        result = await self._run(invocation_context=invocation_context, event=event)
        if metadata:
            event.custom_metadata = {**(event.custom_metadata or {}), **metadata}
            # ADK takes only the fields that a result has set.
            if result and "custom_metadata" in result.model_fields_set:
                result.custom_metadata = {**(result.custom_metadata or {}), **metadata}
        return result


def keep_metadata(plugins: PluginManager) -> None:
    """Restore the `amends.` keys after the plugins have seen an event. A resume needs them to find finished steps."""
    if plugins.plugins and not isinstance(vars(plugins).get("run_on_event_callback"), _Keeping):
        vars(plugins)["run_on_event_callback"] = _Keeping(plugins)
