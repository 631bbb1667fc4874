"""Runs a sequence's agents in order, until they end, fail or wait for the user."""

from __future__ import annotations

from collections import Counter
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, cast

from google.adk.agents.llm_agent import LlmAgent
from google.adk.events import Event, EventActions
from google.genai import types

from amends.adk._actions.approvals import declined_stage, dropped_question, skipped_stage
from amends.adk._actions.tool import declined
from amends.adk._caller_state.assignments import record_assignments
from amends.adk._caller_state.snapshot import Given, last_change, note_assigned
from amends.adk._internals import TASK_COMPLETED, is_custom, is_interruption, patch_run_async, task_completed
from amends.adk._records.history import ToolCall, ancestors, descendants, is_parallel, progress_in
from amends.adk._records.keys import IN_SAGA, RESTORED
from amends.adk._repairs.plugin import WAIT, ended_invocation, expose_work, model_failure, observe, with_watcher
from amends.adk._repairs.resume import arrange_events, move_to_end, without_transfer
from amends.adk._repairs.routing import misrouted_answer
from amends.adk._repairs.unfinished_calls import unfinished_call
from amends.adk._replay.own_steps import judge_skipped, record_steps
from amends.adk._replay.past_events import Skipped, with_past_events
from amends.adk._replay.past_state import check_overwritten, end_replay
from amends.adk._replay.turn_matching import endless_question
from amends.adk._run import CURRENT, Run, new_event
from amends.adk._stale_input import record_plans

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Mapping, Sequence

    from google.adk.agents.base_agent import BaseAgent
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.sessions.state import State


_ABORT = "saga_abort"


class _AgentStates(dict[str, Any]):
    """ADK's `agent_states`. A custom agent that reads its recorded state accepts the steps that came before it."""

    def __init__(self, run: Run, states: dict[str, Any]) -> None:
        super().__init__(states)
        self._run = run

    def __getitem__(self, agent: str) -> Any:
        state = super().__getitem__(agent)
        if state is self._run.progress.states.get(agent):
            self._run.restarts.continue_at(agent)
        return state

    def get(self, agent: str, default: Any = None, /) -> Any:
        return self[agent] if agent in self else default  # noqa: SIM401 - this is `get`


def asking(questions: Sequence[ToolCall]) -> dict[str, Any]:
    """Return the fields of an event at which ADK's sequential, parallel and loop agents pause."""
    parts = [types.Part(function_call=question.call) for question in questions]
    ids = {question.call.id for question in questions}
    return {"content": types.Content(role="model", parts=parts), "long_running_tool_ids": ids}


async def run_agents(run: Run, restored: dict[str, Any]) -> AsyncGenerator[Event]:
    """Run the outermost sequence's agents. `restored` holds state changes for the next event to carry.

    An event of their own would hide an interrupted tool call from ADK, which looks for it at the end of the session.
    """
    stalled = _prepare(run)
    await _check_declines(run)
    if await _must_stop(run):
        return
    try:
        async with aclosing(run.share_with(in_order(run, run.ctx, run.agents))) as events:
            async for event in events:
                if _intercept(run, event):
                    if run.halted or run.failure:
                        break
                    continue
                must_stop = await _must_stop(run, event)
                if run.is_cut_off:  # A callback may have turned the error into a result, which a resume would trust.
                    return
                record_steps(run, event)
                record_plans(run, event)
                _check_at_checkpoint(run, event)
                await judge_skipped(run, event)
                _move_restored(restored, event)
                async with run.writing:
                    yield without_transfer(event) if run.ctx.node_path else event
                _expose_stalled(run, stalled, event)
                _expose_after_callback(run, event)
                if must_stop or await _must_stop(run):
                    return
    except BaseException as error:
        if not is_interruption(error):
            raise
        run.halted = True
    finally:
        end_replay(run)
    await _check_pause(run)


def _check_at_checkpoint(run: Run, event: Event) -> None:
    """No later run repeats the code before a custom agent's `agent_state`, so this run must record its doubts."""
    if event.actions.agent_state is None:
        return
    is_custom_by_name = dict(run.restarts.paths.get(event.author, ()))
    if is_custom_by_name.get(event.author):
        check_overwritten(run, event.branch)


def _expose_stalled(run: Run, stalled: dict[str | None, Event], event: Event) -> None:
    """Make interrupted calls the newest event once their answer is used. Another agent's rerun does not use it."""
    calls = stalled.get(event.branch)
    if calls and event.get_function_responses():
        is_other = event.author != calls.author and run.restarts.reruns.active
        if not is_other:
            move_to_end(run.ctx.session.events, stalled.pop(event.branch))


def _expose_after_callback(run: Run, event: Event) -> None:
    """A `before_agent_callback` runs again on a resume. The event of its state change hides an interrupted call."""
    turn = run.turns.get((event.invocation_id, event.branch, event.author))
    if turn and event.actions is turn.context.actions and event.author in run.progress.states:
        expose_work(run, event.author, event.branch)


def _move_restored(restored: dict[str, Any], event: Event) -> None:
    if restored and not event.partial:
        keys = sorted(restored.keys() - event.actions.state_delta.keys())
        event.custom_metadata = {**(event.custom_metadata or {}), RESTORED: keys}
        event.actions.state_delta = {**restored, **event.actions.state_delta}
        restored.clear()


def _prepare(run: Run) -> dict[str | None, Event]:
    """Give the agents a context with the plugin and with their recorded states. Return as `arrange_events` does."""
    name = run.sequence.name
    stalled = dict[str | None, Event]()
    sequence_state = dict[str, Any]()
    if run.ctx.is_resumable:
        stalled = arrange_events(run.history)
        events = run.history.events()
        run.progress = progress_in(events, {descendant.name: descendant for descendant in descendants(run.agents)})
        states = (event.actions.agent_state for event in reversed(events) if event.author == name)
        sequence_state = next(filter(None, states), sequence_state)
        if run.restarts.events:
            patch_run_async(with_past_events)
    run.ctx = run.ctx.model_copy(
        update={
            "plugin_manager": with_watcher(run.ctx.plugin_manager),
            "agent_states": _AgentStates(run, {**run.progress.states, name: sequence_state}),
            "end_of_agents": {agent: True for agent, end_count in run.progress.ends.items() if end_count > 0},
        }
    )
    return stalled


async def in_order(run: Run, ctx: InvocationContext, agents: Sequence[BaseAgent]) -> AsyncGenerator[Event]:
    """Run the agents that have not finished. Stop after one that leaves a question open."""
    name = cast("BaseAgent", ctx.agent).name
    finished: list[str] = ctx.agent_states.get(name, {}).get("finished", [])
    to_skip = Counter(finished)
    is_outermost = agents is run.agents
    for number, agent in enumerate(agents, 1):
        if to_skip[agent.name] > 0:
            to_skip[agent.name] -= 1
            continue
        turn = _live(agent).run_live(ctx) if run.live else agent.run_async(ctx)
        async with aclosing(turn) as events:
            async for event in events:
                yield event
        if reason := _problem_at_end(run, agent, is_outermost=is_outermost):
            await run.fail(reason)
        if await _must_stop(run):
            return
        calls = _calls_of(run, [agent])
        if any(call.is_open for call in calls):
            return
        reason = _unfinished_call(run, agent, calls, is_outermost=is_outermost)
        later = [other for other in agents[number:] if not to_skip[other.name]]
        if not reason and is_outermost:
            reason = skipped_stage(run, later)
        if reason:
            await run.fail(reason)
            return
        finished = [*finished, agent.name]
        if ctx.is_resumable:
            yield new_event(ctx, EventActions(agent_state={"finished": finished}))


def _problem_at_end(run: Run, agent: BaseAgent, *, is_outermost: bool) -> str:
    """Return a reason if an agent has ended the invocation, or has dropped a stage's question."""
    if reason := ended_invocation(run, agent):
        return reason
    return dropped_question(run) if is_outermost else ""


def is_waiting(run: Run, agents: Sequence[BaseAgent]) -> bool:
    return any(call.is_open for call in _calls_of(run, agents))


def _live(agent: BaseAgent) -> BaseAgent:
    """Give a live agent the tool with which ADK lets it end its turn."""
    tools: list[object] = getattr(agent, "tools", [])
    if not isinstance(agent, LlmAgent) or any(getattr(tool, "__name__", "") == TASK_COMPLETED for tool in tools):
        return agent
    return agent.model_copy(update={"tools": [*tools, task_completed]})


def _calls_of(run: Run, agents: Sequence[BaseAgent]) -> list[ToolCall]:
    """Return the calls of these agents. Those of an author outside the agent tree count for every agent."""
    all_names = {descendant.name for descendant in descendants(run.agents)}
    others = all_names - {descendant.name for descendant in descendants(agents)}
    return [call for call in run.history.calls() if call.owner not in others]


def _unfinished_call(run: Run, agent: BaseAgent, calls: list[ToolCall], *, is_outermost: bool) -> str:
    """Check the calls of models. Beside a nested sequence, other agents may still be running."""
    outside = {started.name: started for started in run.started.values()} | run.adopted

    def is_due(owner: str) -> bool:
        caller = agent.find_agent(owner)
        if caller is None and is_outermost:
            caller = outside.get(owner)
        return isinstance(caller, LlmAgent)

    return unfinished_call(run.history.events(), [call for call in calls if is_due(call.owner)], run.raised)


def _intercept(run: Run, event: Event) -> bool:
    """Return whether to keep an event from the session. The agents above its author still see it.

    ADK ends an agent whose question is still open if the question was asked before a resume. Its parents would move on,
    so that event is changed into one that asks again.
    """
    if isinstance(event.content, Skipped) or event.id in run.restarts.loaded:
        return True
    if event.content is WAIT:
        questions = run.history.questions()
    elif event.actions.end_of_agent:
        questions = [question for question in run.history.questions() if run.is_below(question.owner, event.author)]
    else:
        return False
    if questions:
        run.ctx.end_of_agents[event.author] = False
        for name, value in asking(questions).items():
            setattr(event, name, value)
    return bool(questions)


def note_assignment(state: State, values: Mapping[str, object]) -> None:
    """Keep an assignment to a `State` from the sagas that it is not meant for. They share the session's state."""
    record_assignments(state, values)
    if (run := CURRENT.get()) is None:
        note_assigned(values)
    elif _ABORT in values and not run.is_decided:
        run.abort_request = values[_ABORT]
        run.ctx.session.state[_ABORT] = None


def earlier_abort(ctx: InvocationContext, given: Given) -> object:
    """Return the `saga_abort` that this invocation has set for a saga that begins now, as a guard before it does."""
    has_code_above = any(map(is_custom, ancestors(cast("BaseAgent", ctx.agent))))
    if given.is_assigned(_ABORT) or (has_code_above and not given.is_stored(_ABORT)):
        return given.value(_ABORT) or None
    for event in reversed([*given.outer, *ctx.session.events]):
        changes = event.actions.state_delta
        if event.invocation_id != ctx.invocation_id or _ABORT not in changes:
            continue
        is_cleared_by_saga = "saga_id" in changes and not changes[_ABORT]
        is_in_saga = IN_SAGA in (event.custom_metadata or {}) or is_cleared_by_saga
        if not is_in_saga:
            return changes[_ABORT] or None
        if not is_parallel(event.branch, ctx.branch):
            return None
    return None


def _abort_request(run: Run) -> object:
    """Return this saga's value of `saga_abort`. The session may have that of a concurrent saga."""
    value = run.ctx.session.state.get(_ABORT)
    events = run.ctx.session.events
    changes = [event for event in events if _ABORT in event.actions.state_delta]
    written = (change.actions.state_delta[_ABORT] for change in changes)
    if run.abort_request or not (value or any(written)):
        return run.abort_request
    in_saga = last_change(run.history.events(), _ABORT)
    last = changes[-1] if changes else None
    is_foreign = last and IN_SAGA in (last.custom_metadata or {}) and last.actions.state_delta[_ABORT] == value
    if in_saga and in_saga.actions.state_delta[_ABORT]:
        return in_saga.actions.state_delta[_ABORT]
    return False if is_foreign else value


async def _must_stop(run: Run, event: Event | None = None) -> bool:
    """Roll back if an event or the state says so, and return whether the run has failed."""
    if event is None:
        failure = ended_invocation(run)
    else:
        failure = observe(run, event) or model_failure(event)
        if event.long_running_tool_ids and not event.partial and run.cannot_pause:
            failure = failure or f"{event.author} paused, but {run.cannot_pause}"
    requested_by_event = event.actions.state_delta.get(_ABORT) if event else None
    requested = requested_by_event or _abort_request(run)
    if event and requested_by_event:
        event.custom_metadata = {**(event.custom_metadata or {}), IN_SAGA: True}
    if requested and not run.is_decided:
        failure = "saga_abort was set" if requested is True else str(requested)
    if run.ctx.is_aborted:
        failure = "the invocation was aborted"
    if first := run.failure or failure:
        await run.fail(first)
    return bool(first)


async def _check_declines(run: Run) -> None:
    if stage := declined_stage(run):
        await run.fail(declined(stage))


async def _check_pause(run: Run) -> None:
    if await _must_stop(run):
        return
    questions = run.history.questions()
    misrouted = (misrouted_answer(run.sequence, question.event.author) for question in questions)
    if questions and run.cannot_pause:
        await run.fail(f"{questions[0].event.author} paused, but {run.cannot_pause}")
    elif run.halted and not questions:
        await run.fail("a sub-agent stopped without a result or a question")
    elif reason := next(filter(None, misrouted), "") or endless_question(run):
        await run.fail(reason)
