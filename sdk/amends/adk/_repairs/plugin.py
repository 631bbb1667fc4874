"""An ADK plugin that finds the failures that ADK hides, and holds back agents that must wait.

A sequence adds it to the context of its own agents only. ADK passes it on to their sub-agents and `AgentTool`s.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, cast

from google.adk.agents.llm_agent import LlmAgent
from google.adk.plugins.base_plugin import BasePlugin
from google.adk.plugins.plugin_manager import PluginManager
from google.adk.tools.agent_tool import AgentTool
from google.genai import types
from pydantic import TypeAdapter

from amends.adk import _internals
from amends.adk._actions.tool import SagaTool, declined
from amends.adk._records.history import Link, ancestors, descendants, is_parallel, is_within, progress_in, text_of
from amends.adk._records.keys import ANSWER, LOOP_EXIT, REMARKS, STEP, SUPPLIED, TEMPORARY
from amends.adk._records.outputs import UnknownValueError
from amends.adk._records.steps import call_of
from amends.adk._repairs import resume
from amends.adk._repairs.unfinished_calls import unfinished_delegated_call
from amends.adk._replay import own_steps, turn_matching
from amends.adk._replay.finished_turns import answered_events, is_finished
from amends.adk._replay.past_events import Skipped
from amends.adk._replay.past_state import end_replay
from amends.adk._run import CURRENT, DELEGATE, Delegate, Run, Turn, identify
from amends.adk._stale_input import correct_instruction

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from google.adk.agents.base_agent import BaseAgent
    from google.adk.agents.context import Context
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event
    from google.adk.models.llm_request import LlmRequest
    from google.adk.models.llm_response import LlmResponse
    from google.adk.tools.base_tool import BaseTool

_COMPLETE = (types.FinishReason.STOP, types.FinishReason.FINISH_REASON_UNSPECIFIED)


SKIP = Skipped(role="model", parts=[types.Part(text="", thought=True)])
WAIT = types.Content(role="model", parts=[types.Part(text="", thought=True)])
"""A plugin can hold an agent back only by giving it content. The sequence takes these events out again."""


class Watcher(BasePlugin):
    """Reports to the current run. It has no state of its own."""

    async def before_agent_callback(self, *, agent: BaseAgent, callback_context: Context) -> types.Content | None:
        if (run := CURRENT.get()) is None:
            return None
        _note_work(run, callback_context)
        marker = await _enter(run, agent, callback_context) if _is_direct(run, callback_context) else None
        if marker is None and _internals.is_call_branch(callback_context.branch):
            resume.prepare_sub_agent(callback_context.get_invocation_context(), agent.name)
        if marker is None:
            await _add_turn(run, Turn(agent, callback_context))
            own_steps.agent_started(run, agent)
            callers = run.restarts.custom_callers(agent.name)
            if run.ctx.is_resumable and isinstance(agent, LlmAgent) and callers:
                resume.hide_repeated_texts(run.ctx.session.events, run.ctx.invocation_id, agent.name, callers)
                expose_work(run, agent.name, callback_context.branch)
        elif isinstance(marker, Skipped):
            _exit_loop(run, agent, callback_context)
        return marker

    async def after_agent_callback(self, *, agent: BaseAgent, callback_context: Context) -> None:
        run = CURRENT.get()
        task = asyncio.current_task()
        if run is None or (task and task.cancelling()):
            return
        turn = run.turns.get((callback_context.invocation_id, callback_context.branch, agent.name))
        if turn is None:
            return
        turn.ended = True
        is_direct = _is_direct(run, callback_context)
        own_steps.agent_ended(run, agent, callback_context.actions)
        if is_direct and not run.restarts.custom_callers(agent.name):
            end_replay(run, callback_context.branch)
        if is_direct and _internals.is_custom(agent):
            continued = [name for name in run.restarts.continued if agent.name in run.restarts.custom_callers(name)]
            turn_matching.check_ends(run, continued)
        if is_direct:
            await own_steps.record_return(run, agent)
        # The partial events of a single-turn or task sub-agent reach neither the sequence nor this plugin.
        is_cut = turn.streaming or (callback_context.session is run.ctx.session and _has_lost_response(turn))
        if isinstance(agent, LlmAgent) and is_cut and not run.live:
            await run.fail(_incomplete(agent.name))
        reason = _unfinished(run, turn) if is_direct else _node_error(run, turn)
        if reason:
            await run.fail(reason)
        if is_direct and _exit_loop(run, agent, callback_context):
            callback_context.state[LOOP_EXIT] = True  # Without a state change, ADK emits no event.

    async def before_model_callback(self, *, callback_context: Context, llm_request: LlmRequest) -> None:
        if run := CURRENT.get():
            turn = run.turn_of(callback_context)
            if turn and callback_context.session is run.ctx.session:
                try:
                    await correct_instruction(run, turn.agent, callback_context.get_invocation_context(), llm_request)
                except UnknownValueError as error:
                    await run.fail(f"the instruction of {turn.agent.name} is wrong: {error}")
            if turn and (own_steps.open_turns(run) or run.is_decided):
                turn.request = llm_request
                turn.texts = turn_matching.texts_in(llm_request)
                turn.prompt = None if turn.worked else turn.texts
            if turn and not _is_direct(run, callback_context):
                turn.stored_before = _count_stored(turn)
            _note_work(run, callback_context)
            own_steps.model_called()

    async def after_model_callback(self, *, callback_context: Context, llm_response: LlmResponse) -> None:
        """Note a partial response here too, because the session does not keep a sub-agent's partial events."""
        if (run := CURRENT.get()) and (turn := run.turn_of(callback_context)):
            turn.is_supplied |= turn.request is not None and turn_matching.texts_in(turn.request) != turn.texts
            turn.streaming = bool(llm_response.partial)
            turn.response = turn_matching.response_digest(llm_response.content)
            if not (llm_response.content and llm_response.content.parts):
                turn.stored_before = None
            turn_matching.note_response(run, turn, llm_response)
            turn_matching.reuse_answers(run, turn, llm_response)

    async def before_tool_callback(
        self, *, tool: BaseTool, tool_args: dict[str, Any], tool_context: Context
    ) -> dict[str, Any] | None:
        if (run := CURRENT.get()) is None:
            return None
        _note_work(run, tool_context)
        confirmation = tool_context.tool_confirmation
        is_declined = confirmation and not confirmation.confirmed
        if is_declined and (not isinstance(tool, SagaTool) or tool.abort_on_rejection):
            await run.fail(declined(tool.name))
        if tool.is_long_running and (answer := turn_matching.replayed_answer(run, tool_context)) is not None:
            return answer
        turn = run.turn_of(tool_context)
        if turn and not isinstance(tool, SagaTool):
            turn.is_supplied |= tool.name not in (_internals.EXIT_LOOP, _internals.TRANSFER_TO_AGENT)
        if _is_plain(tool):
            run.restarts.reruns.plain_calls.add((tool_context.agent_name, tool_context.function_call_id))
        outer = run.delegate_of(tool_context.session)
        answered = answered_events(run, tool_context)
        answered_tools = (call.name for event in answered for call in event.get_function_calls())
        if run.is_decided and tool.name in answered_tools:
            await run.fail(f"ADK asked {tool_context.agent_name} again after its answer, and it repeats {tool.name}")
            return {"error": "This call has not run, because it may repeat an earlier one."}
        around = DELEGATE.get()
        if around:
            answered += around.answered
        actions = outer.actions if outer else tool_context.actions
        call = identify(tool_context)
        required = dict(around.required if around else {})
        if tool.name in getattr(run.sequence, "required_tools", ()):
            key = f"{call}/{tool_context.function_call_id}" if around else call
            required[key] = tool.name
        is_confirmed = bool(confirmation and confirmation.confirmed)
        # Each call has its own task, so this ends with it.
        DELEGATE.set(Delegate(call, actions, is_confirmed, answered, required))
        if isinstance(tool, AgentTool) and _internals.has_own_session(tool) and not tool.include_plugins:
            _watch_without_plugins(tool.agent)
        return None

    async def on_event_callback(self, *, invocation_context: InvocationContext, event: Event) -> None:
        """Observe an `AgentTool`'s runner. No other runner knows this plugin."""
        if (run := CURRENT.get()) and (delegate := DELEGATE.get()):
            delegate.events.append(event)
            if reason := observe_delegated(run, event):
                await run.fail(reason)

    async def on_tool_error_callback(
        self, *, tool: BaseTool, tool_args: dict[str, Any], tool_context: Context, error: BaseException
    ) -> None:
        if (run := CURRENT.get()) and isinstance(error, Exception):
            run.raised.add((tool_context.agent_name, tool_context.function_call_id))
            if isinstance(tool, AgentTool):
                await run.fail(error)

    async def after_tool_callback(
        self, *, tool: BaseTool, tool_args: dict[str, Any], tool_context: Context, result: object
    ) -> dict[str, Any] | None:
        if (run := CURRENT.get()) is None:
            return None
        output = None
        is_dropped_task = _internals.sub_agent_mode(tool) == "task" and result is None
        if is_dropped_task and _is_direct(run, tool_context):
            output = await _run_task(run, cast("AgentTool", tool).agent, tool_args, tool_context)
        if reason := _delegation_failure(run, tool, tool_context, result):
            await run.fail(reason)
        confirmation = tool_context.tool_confirmation
        call = (tool_context.agent_name, tool_context.function_call_id)
        if isinstance(tool, SagaTool) and confirmation and confirmation.confirmed and call not in run.reached:
            await run.fail(f"{tool.name} was approved, but a callback or a plugin skipped it")
        return output


WATCHER = Watcher("amends")


def _is_plain(tool: BaseTool) -> bool:
    """Return whether a tool's result comes from code, not from an effect, a model or the user."""
    if isinstance(tool, SagaTool):
        return bool(tool.action.options.get("read_only"))
    return not (isinstance(tool, AgentTool | turn_matching.RecordedTool) or tool.is_long_running)


def with_watcher(plugins: PluginManager) -> PluginManager:
    """Return a copy in which the watcher comes first, so that no other plugin can hide a failure from it."""
    return PluginManager([WATCHER, *(plugin for plugin in plugins.plugins if plugin is not WATCHER)])


def expose_work(run: Run, agent: str, branch: str | None) -> None:
    """Move an agent's unfinished work to the end of the session, where ADK looks for it."""
    resume.expose_call(run.ctx.session.events, run.history.calls(), agent, branch, run.restarts.custom_callers(agent))
    if run.restarts.reruns.left and agent in run.progress.states:
        resume.expose_turn(run.ctx.session.events, run.history.calls(), run.ctx.invocation_id, agent)
    resume.expose_credential(run.ctx.session.events, run.history.calls(), agent)


def observe(run: Run, event: Event) -> str:
    """Record an event in its agent's turn, and return the reason if it is an escalation that fails the run."""
    if event.actions.transfer_to_agent:
        run.ctx.agent_states.pop(event.actions.transfer_to_agent, None)  # Otherwise it repeats its own last transfer.
    if temporary_keys := [key for key in event.actions.state_delta if key.startswith("temp:")]:
        event.custom_metadata = {**(event.custom_metadata or {}), TEMPORARY: temporary_keys}
    turn_matching.note_results(run, event)
    turn = run.turns.get((event.invocation_id, event.branch, event.author))
    if turn is not None:
        turn.seen = True
        _record_turn(run, turn, event)
        if event.actions.state_delta and (text := text_of(event)):
            _note_plan(run, turn, text)
        if event.content:
            turn.skipped |= event.actions is turn.context.actions
            turn.streaming = bool(event.partial)
            turn.tools |= {call.name or "" for call in event.get_function_calls()}
    if not event.actions.escalate:
        return ""
    agent = turn.agent if turn else run.sequence.find_agent(event.author)
    if not agent or not _is_in_loop(agent):
        text = text_of(event)
        return f"{event.author} escalated: {text}" if text else f"{event.author} escalated"
    return _cancelled_sibling(run, agent, event)


def _cancelled_sibling(run: Run, agent: BaseAgent, event: Event) -> str:
    """Return a reason if an escalation cancels a parallel agent, and any of those has called a tool or run a stage."""
    parent = agent.parent_agent
    if not _internals.is_parallel_agent(parent):
        return ""
    siblings = (sub_agent for sub_agent in parent.sub_agents if sub_agent is not agent)
    others = {descendant.name for descendant in descendants(siblings)}
    running = {turn.agent.name for turn in run.turns.values() if not turn.ended and not turn.skipped} & others
    acted = {turn.agent.name for turn in run.turns.values() if turn.tools}
    for past in run.history.events():
        if past.get_function_calls() or STEP in (past.custom_metadata or {}):
            acted.add(past.author)
    if running and others & acted:
        return f"{event.author} escalated, which cancels {min(running)} before it has finished"
    return ""


def _record_turn(run: Run, turn: Turn, event: Event) -> None:
    """Store in an event what later calls and runs must know about its turn."""
    if event.partial:
        return
    is_from_callback = event.actions is turn.context.actions
    if is_from_callback and event.actions.state_delta:
        turn.is_supplied = True
    is_response = text_of(event) or (event.get_function_calls() and not event.long_running_tool_ids)
    if turn.request and is_response:
        turn.is_supplied |= turn_matching.response_digest(event.content) != turn.response
    if turn.is_supplied and run.restarts.custom_callers(event.author):
        event.custom_metadata = {**(event.custom_metadata or {}), SUPPLIED: True}
    is_text = bool(text_of(event)) and not event.get_function_calls()
    is_model_text = is_text and turn.worked and not turn.ended and isinstance(turn.agent, LlmAgent)
    is_answer = is_model_text and event.is_final_response() and bool(run.restarts.custom_callers(event.author))
    if is_answer:
        event.custom_metadata = {**(event.custom_metadata or {}), ANSWER: True}
    if turn.remarks and (is_answer or event.get_function_calls()):
        event.custom_metadata = {**(event.custom_metadata or {}), REMARKS: list(turn.remarks)}
    if is_text:
        turn.remarks.append(event.id)


def observe_delegated(run: Run, event: Event) -> str:
    """Like `observe`, for an event in the session of an `AgentTool` or of a runner that a tool has started."""
    run.delegated.append(event)
    if event.long_running_tool_ids and not event.partial:
        return f"{event.author} paused inside an AgentTool, which ADK cannot resume: make it a sub-agent"
    turn = run.turns.get((event.invocation_id, event.branch, event.author))
    # ADK queues a node's partial event without waiting, so it can arrive after the agent's end.
    if turn and turn.ended and isinstance(turn.agent, LlmAgent) and event.partial and event.content:
        return _incomplete(event.author)
    return observe(run, event) or ended_invocation(run)


def _incomplete(agent: str) -> str:
    return f"the response of {agent} ended before it was complete"


def _count_stored(turn: Turn) -> int:
    events = (event for event in turn.context.session.events if event.content or model_failure(event))
    return sum(1 for event in events if event.author == turn.agent.name and event.branch == turn.context.branch)


def _has_lost_response(turn: Turn) -> bool:
    """Return whether the session has no response to the latest request. A callback may have given a partial one."""
    return turn.stored_before is not None and turn.stored_before == _count_stored(turn)


def ended_invocation(run: Run, finished: BaseAgent | None = None) -> str:
    """Return a reason if an agent set `end_invocation`. One without events counts only at or below `finished`."""
    known = (
        turn
        for turn in run.turns.values()
        if turn.seen or (finished and _is_direct(run, turn.context) and run.is_below(turn.agent.name, finished.name))
    )
    return _ended_by(run, known)


def _ended_by(run: Run, turns: Iterable[Turn]) -> str:
    """Check `end_invocation` in turns that have emitted an event or returned.

    ADK also sets the flag to skip an agent or to request a credential. Only the turn's events show the difference.
    """
    for turn in turns:
        if turn.ended or turn.skipped:
            continue
        is_last = turn.agent is run.agents[-1] and _internals.is_custom(turn.agent)  # No agent is left to run.
        if not turn.context.get_invocation_context().end_invocation or (is_last and not run.is_strict):
            continue
        logins = (question for question in run.history.questions() if question.call.name == _internals.CREDENTIAL)
        login_branches = (login.event.branch for login in logins)
        if _internals.CREDENTIAL not in turn.tools and turn.context.branch not in login_branches:
            return f"{turn.agent.name} ended the invocation"
    return ""


async def _add_turn(run: Run, turn: Turn) -> None:
    """Record a turn. In a loop it replaces the agent's previous turn, so check that one first."""
    previous = run.turn_of(turn.context)
    if previous and _is_direct(run, previous.context) and (reason := _ended_by(run, [previous])):
        await run.fail(reason)
    if previous and previous.ended and _has_lost_response(previous):  # A queued partial event would go to the new turn.
        await run.fail(_incomplete(turn.agent.name))
    run.started[id(turn.agent)] = turn.agent
    turn.is_repeat = is_finished(run, turn)
    _note_plan(run, turn, "")
    run.turns[turn.context.invocation_id, turn.context.branch, turn.agent.name] = turn
    if delegate := DELEGATE.get():
        delegate.turns.append(turn)


def _note_plan(run: Run, turn: Turn, text: str) -> None:
    if getattr(turn.agent, "output_key", None) and (schema := getattr(turn.agent, "output_schema", None)):
        run.unrecorded_plans.append((schema, text))


def model_failure(event: Event) -> str:
    if event.error_code:
        return f"{event.author} failed: {event.error_message or event.error_code}"
    if event.finish_reason and event.finish_reason not in _COMPLETE:
        return f"the response of {event.author} ended before it was complete: {event.finish_reason.name}"
    return ""


def _note_work(run: Run, context: Context) -> None:
    for (_, branch, _), turn in run.turns.items():
        turn.worked |= not turn.ended and is_within(context.branch, branch)


def _is_direct(run: Run, context: Context) -> bool:
    """Return whether an agent's events pass through the sequence. Those of a node or an `AgentTool` do not."""
    return context.session is run.ctx.session and context.node_path == (run.ctx.node_path or "")


def _is_in_loop(agent: BaseAgent) -> bool:
    """Return whether an escalation only ends a `LoopAgent` inside the nearest sequence."""
    parent = agent.parent_agent
    return parent is not None and not isinstance(parent, Link) and (_internals.is_loop(parent) or _is_in_loop(parent))


async def _enter(run: Run, agent: BaseAgent, context: Context) -> types.Content | None:
    """Match an agent's start with a turn of an earlier run. Return as `_hold` does."""
    own_steps.agent_reached(run, agent)
    if not own_steps.is_attached(run, agent) and agent.name not in run.adopted:
        _adopt(run, agent)
    is_skipped, reason = await turn_matching.match_turn(run, agent, context.get_invocation_context())
    marker = SKIP if is_skipped else _hold(run, agent, context)
    if marker is not None:
        turn_matching.cancel_turn(run, agent.name)
    else:
        await turn_matching.start_turn(run, agent, context.get_invocation_context())
    detour = run.restarts.enter(agent.name)
    if not run.is_strict:
        reason = reason or detour
    if reason:
        await run.fail(reason)
        return SKIP
    return marker


def _adopt(run: Run, agent: BaseAgent) -> None:
    """Load the progress of an agent outside `sub_agents`, since an agent above it last recorded its own."""
    agents = {descendant.name: descendant for descendant in descendants([agent])}
    events = run.history.events()
    above = dict(run.restarts.paths[agent.name][:-1])
    checkpoints = [
        number for number, event in enumerate(events) if event.author in above and event.actions.agent_state is not None
    ]
    progress = progress_in(events[max(checkpoints, default=0) :], agents)
    run.adopted |= agents
    if not run.ctx.is_resumable:
        return
    run.progress.ends.update(progress.ends)
    run.progress.exits |= progress.exits
    run.progress.states |= progress.states
    run.ctx.agent_states.update(progress.states)
    run.ctx.end_of_agents.update({name: True for name, count in progress.ends.items() if count > 0})


def _hold(run: Run, agent: BaseAgent, context: Context) -> types.Content | None:
    """Decide whether an agent has already ended, or must wait for an answer."""
    is_transfer = isinstance(agent.parent_agent, LlmAgent)
    if run.progress.ends[agent.name] > 0 and run.ctx.end_of_agents.get(agent.name) and not is_transfer:
        run.progress.ends[agent.name] -= 1
        return SKIP
    calls = run.history.calls()
    questions = [call for call in calls if call.is_open]
    own_questions = [question for question in questions if question.owner == agent.name]
    if own_questions:
        # ADK can run an approved tool beside an open question, but not inside a sub-agent that it runs as a tool.
        has_work = any(call.is_unused and call.owner == agent.name for call in calls)
        if has_work and not any(question.caller or question.chats for question in own_questions):
            return None
        run.halted |= run.progress.ends[agent.name] < 0  # A custom agent calls it in a loop.
        run.progress.ends[agent.name] = -1
        return WAIT
    for question in questions:
        branch = (question.caller or question).event.branch
        if not (is_parallel(branch, context.branch) or is_transfer or run.is_below(question.owner, agent.name)):
            run.halted = True  # A custom agent has ignored the pause.
            return WAIT
    return None


def _exit_loop(run: Run, agent: BaseAgent, context: Context) -> bool:
    """Repeat an escalation from before the resume, which the loop has forgotten."""
    if agent.parent_agent is None or agent.parent_agent.name not in run.progress.exits:
        return False
    run.progress.exits -= {ancestor.name for ancestor in ancestors(agent)}
    context.actions.escalate = True
    return True


def _unfinished(run: Run, turn: Turn) -> str:
    agent = turn.agent
    if not isinstance(agent, LlmAgent) or _internals.TRANSFER_TO_AGENT in turn.tools:
        return ""
    if run.live:
        final_tool = _internals.TASK_COMPLETED
    elif agent.mode == "task":
        final_tool = _internals.FINISH_TASK
    else:
        final_tool = ""
    is_done = final_tool in turn.tools if final_tool else turn.worked
    if is_done or any(question.owner == agent.name for question in run.history.questions()):
        return ""
    if final_tool:
        return f"{agent.name} ended without calling {final_tool}"
    return f"ADK did not run {agent.name}, because an earlier call in this invocation has no response"


def _watch_without_plugins(agent: BaseAgent) -> None:
    callbacks = agent.canonical_before_agent_callbacks
    if _add_watcher not in callbacks:
        agent.before_agent_callback = [_add_watcher, *callbacks]


async def _add_watcher(callback_context: Context) -> None:
    """Register the plugin, and report this agent's start. ADK has already run the plugins' callbacks for it."""
    ctx = callback_context.get_invocation_context()
    if CURRENT.get() and ctx.plugin_manager.get_plugin(WATCHER.name) is None:
        ctx.plugin_manager.register_plugin(WATCHER)
        await WATCHER.before_agent_callback(agent=cast("BaseAgent", ctx.agent), callback_context=callback_context)


async def _run_task(run: Run, agent: BaseAgent, arguments: dict[str, Any], context: Context) -> dict[str, Any]:
    """Run a task sub-agent. ADK does that only for an agent that is itself a node, and otherwise drops the call."""
    call = context.function_call_id
    if (unreported := _unreported_output(agent, context)) is not None:
        return unreported
    try:
        output: Any = await context.run_node(
            agent, arguments, run_id=call, use_sub_branch=True, override_isolation_scope=call, raise_on_wait=True
        )
    except Exception as error:  # noqa: BLE001 - the saga rolls back
        await run.fail(_node_failure(run, agent.name, str(getattr(error, "error", error))))
        return {"error": f"{agent.name} failed"}
    except BaseException as error:  # A task without a result counts as waiting, even after its model's error.
        if not _internals.is_interruption(error):
            raise
        if reason := _last_error(_events_under(context)):
            await run.fail(reason)
        elif (unreported := _unreported_output(agent, context)) is not None:
            return unreported
        raise
    return _as_result(output)


def _unreported_output(agent: BaseAgent, context: Context) -> dict[str, Any] | None:
    """Return the output of a task whose `finish_task` call a crash interrupted. ADK completes the call but drops it."""
    events = [event for event in _events_under(context) if event.author == agent.name]
    calls = [call for event in events for call in event.get_function_calls() if call.name == _internals.FINISH_TASK]
    responses = (response for event in events for response in event.get_function_responses())
    results = [response.response or {} for response in responses if response.name == _internals.FINISH_TASK]
    is_complete = calls and len(results) == len(calls) and "error" not in results[-1]
    if not is_complete or any(event.output is not None for event in events):
        return None
    arguments = calls[-1].args or {}
    schema = getattr(agent, "output_schema", None)
    is_object = schema is None or TypeAdapter[Any](schema).json_schema().get("type") == "object"
    output: Any = arguments if is_object else arguments.get(_internals.TASK_RESULT, arguments)
    if key := getattr(agent, "output_key", None):
        context.state[key] = output
    return _as_result(output)


def _as_result(output: Any) -> dict[str, Any]:
    return cast("dict[str, Any]", output) if isinstance(output, dict) else {"output": output}


def _node_failure(run: Run, name: str, detail: str) -> str:
    if run.ctx.node_path or run.live or _internals.NO_EVENT_QUEUE not in detail:
        return f"{name} failed: {detail}"
    return (
        f"{name} cannot start: ADK runs single-turn and task sub-agents only if the root is a Workflow or an LlmAgent"
    )


def _delegation_failure(run: Run, tool: BaseTool, context: Context, result: object) -> str:
    """Return why the agents that a tool ran have failed. ADK gives their errors to the model as ordinary results."""
    delegate = DELEGATE.get()
    events = _events_under(context)
    delegated_events = delegate.events if delegate else []
    reason = _last_error([*delegated_events, *events])
    turns = delegate.turns if delegate else []
    nodes = [] if events else [turn for turn in turns if _is_node(turn, context)]  # from `Context.run_node`
    if reason:
        return reason
    for event in events or _events_of(nodes):
        if reason := observe(run, event):
            return reason
    if _internals.sub_agent_mode(tool) and isinstance(result, str) and result.startswith(_internals.SUB_AGENT_ERROR):
        return _node_failure(run, tool.name, result.removeprefix(_internals.SUB_AGENT_ERROR))
    # An ordinary tool can hide the events of an agent that it runs in its own invocation.
    elsewhere = [turn for turn in turns if turn.context.invocation_id != context.invocation_id]
    observed = turns if isinstance(tool, AgentTool) else [*elsewhere, *nodes]
    reason = _ended_by(run, observed) or unfinished_delegated_call(run, elsewhere)
    if reason:
        return reason
    is_outermost = context.session is run.ctx.session and not run.is_decided
    return _abandoned(run, tool, delegate) if delegate and is_outermost else ""


def _events_under(context: Context) -> list[Event]:
    events = (event for event in context.session.events if event.invocation_id == context.invocation_id)
    return [event for event in events if _internals.is_under_call(event.branch, context.function_call_id)]


def _is_node(turn: Turn, caller: Context) -> bool:
    """Return whether a turn ran in a node below its caller. Its events then go straight to the session."""
    return turn.context.invocation_id == caller.invocation_id and turn.context.node_path != caller.node_path


def _events_of(turns: Sequence[Turn]) -> list[Event]:
    """Return the events of turns that ran in the nodes of one invocation."""
    places = {(turn.context.invocation_id, turn.context.node_path, turn.agent.name) for turn in turns}
    events = turns[0].context.session.events if turns else []
    return [event for event in events if (event.invocation_id, event.node_info.path, event.author) in places]


def _node_error(run: Run, turn: Turn) -> str:
    """Return the error with which a model has ended its turn in a node. `Context.run_node` only returns None."""
    is_node = turn.context.session is run.ctx.session and isinstance(turn.agent, LlmAgent)
    return _last_error(_events_of([turn])) if is_node else ""


def _last_error(events: Sequence[Event]) -> str:
    """Return an error that no retry has made good. Only a node is retried, and it then emits further events."""
    last = {
        (event.author, event.node_info.path or event.id): event
        for event in events
        if event.content or model_failure(event)
    }
    for event in last.values():
        if reason := model_failure(event):
            return reason
    return ""


def _abandoned(run: Run, tool: BaseTool, delegate: Delegate) -> str:
    """Return a reason if a tool ran its agents again after a crash, and a model chose differently."""
    # The commit judges the steps of the user's own code, unless an earlier release left them unlisted.
    calls = {delegate.call}
    if not run.lists_own_steps and _internals.has_own_session(tool):
        calls.add("")  # what `call_of` returns for those steps
    if names := [step for step in run.steps.unaccepted() if call_of(step) in calls]:
        return f"{tool.name} ran again after a crash and did not repeat these steps: {', '.join(names)}"
    return ""
