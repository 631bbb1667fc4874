"""Records the steps that the user's own code requests through `current_saga()`, and judges those that it skips.

Their names do not say who requested them. So the event that completes a tool call, a callback or a part of a custom
agent lists them. An event also records each result before the code gets it. Without that event,
the code cannot have known that the step was done.
"""

from __future__ import annotations

import logging
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from google.adk.agents.llm_agent import LlmAgent
from google.adk.errors import StaleSessionError
from google.adk.events import Event

from amends.adk._internals import is_custom
from amends.adk._records.history import ancestors
from amends.adk._records.keys import (
    ASSUMED,
    DROPPED,
    INPUTS,
    OWN_STEPS,
    PATH,
    RECEIVED,
    RESTORED,
    STEP,
    TOOL_STEPS,
    UNCLAIMED,
)
from amends.adk._records.steps import call_digest, call_of, is_named_after
from amends.adk._restarts.reruns import ADVICE, CODE, STEP_NAME, fact
from amends.adk._restarts.skipped_steps import Path, custom_children, path_of
from amends.adk._restarts.turn_inputs import changes_in
from amends.adk._run import DELEGATE, Requester, Run, append_event
from amends.errors import AmendsError

if TYPE_CHECKING:
    from google.adk.agents.base_agent import BaseAgent
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import EventActions


log = logging.getLogger("amends.adk")

_USE_RERUN = 'use SagaSequence(resume="rerun"), and claim finished work with current_saga().keep()'
_OWNER: ContextVar[tuple[BaseAgent | None, EventActions | None]] = ContextVar("amends_adk_owner", default=(None, None))
"""The agent whose own code or `before_agent_callback` is running, or the actions of an `after_agent_callback`."""
_RUNNING: ContextVar[tuple[BaseAgent, ...]] = ContextVar("amends_adk_running", default=())
"""The agents around the running code, outermost first. Inside a tool call, those around the call."""


def is_attached(run: Run, agent: BaseAgent) -> bool:
    """Return whether `sub_agents` lead from the sequence to an agent."""
    return any(ancestor.name == run.sequence.name for ancestor in ancestors(agent))


def _callers(run: Run, agent: BaseAgent) -> tuple[BaseAgent, ...]:
    """Return the agents that run an agent. ADK knows no parent of one that a custom agent holds in a field."""
    parents = tuple(reversed(list(ancestors(agent))))
    running = _RUNNING.get()
    names = [parent.name for parent in parents]
    if run.sequence.name in names:
        return parents[names.index(run.sequence.name) :]
    root = [*names, agent.name][0]
    names = [running_agent.name for running_agent in running]
    running = running[: names.index(root)] if root in names else running
    while running and not is_custom(running[-1]):  # A callback has skipped it, so its end was not reported.
        running = running[:-1]
    return (*running, *parents)


def _path(agents: tuple[BaseAgent, ...]) -> Path:
    return tuple(path_of(agent)[-1] for agent in agents)


def open_turns(run: Run) -> list[str]:
    """Return the agents around the running code whose turns record facts."""
    return custom_children(_path(_RUNNING.get())) if not run.is_decided else []


def agent_reached(run: Run, agent: BaseAgent) -> None:
    run.restarts.paths[agent.name] = _path((*_callers(run, agent), agent))
    if is_custom(agent):
        run.restarts.inputs.start(agent.name, run.ctx.session)


def agent_started(run: Run, agent: BaseAgent) -> None:
    _OWNER.set((agent, None))
    if DELEGATE.get() is None:
        _RUNNING.set((*_callers(run, agent), agent))


def model_called() -> None:
    _OWNER.set((None, None))


def agent_ended(run: Run, agent: BaseAgent, actions: EventActions) -> None:
    parent = next(iter(ancestors(agent)), None)
    if DELEGATE.get() is None:
        _RUNNING.set(callers := _callers(run, agent))
        parent = callers[-1] if callers else parent
    if agent.after_agent_callback:
        _OWNER.set((None, actions))
    else:
        _OWNER.set((None if isinstance(parent, LlmAgent) else parent, None))


def _requester() -> str:
    """Return the name of the agent, or the digest of the tool call, whose own code is running."""
    delegate = DELEGATE.get()
    agent = _OWNER.get()[0] or next(filter(is_custom, _RUNNING.get()[-1:]), None)
    return delegate.call if delegate else agent.name if agent else ""


def _add_tool_step(run: Run, name: str) -> None:
    """Add a step to the `TOOL_STEPS` of each running required tool that it is named after."""
    if call_of(name) or (delegate := DELEGATE.get()) is None:
        return
    for call, tool in delegate.required.items():
        if is_named_after(tool, name):
            run.tool_steps[call] = [*run.tool_steps.get(call, [tool]), name]
            run.unrecorded_calls.add(call)


def step_requested(run: Run, name: str) -> None:
    """Refuse a step of code that has started again and has visibly chosen differently."""
    reruns = run.restarts.reruns
    turns = open_turns(run)
    has_effect = name not in run.steps.read_only
    is_new = has_effect and name not in run.requested and name not in run.steps.inherited
    run.requested.add(name)
    _add_tool_step(run, name)
    detour = ""
    if has_effect or not reruns.around(turns):  # A rerun reads again, and that is no other branch.
        detour = run.restarts.request(name, _path(_RUNNING.get()), "" if call_of(name) else _requester())
    if has_effect:
        reruns.add(turns, STEP_NAME + name, *[fact(CODE, "step", name)] * (not call_of(name)))
    for turn in () if call_of(name) else run.turns.values():
        turn.is_supplied |= turn.agent.name in turns
    # A stage's request may differ only by a time, so its parent must declare that it continues midway.
    needs_claim = run.is_strict or call_of(name).startswith("s")
    is_kept = not run.restarts.kept.isdisjoint(turns)
    # Earlier releases let a model take its next item. Before an unfinished sub-agent, that is a second choice.
    trusts_model = not (needs_claim or is_kept or any(map(run.restarts.is_on_the_way, turns)))
    is_refused = needs_claim and not is_kept
    reason = reruns.judge(turns, name, is_refused=is_refused, trusts_model=trusts_model) if is_new else ""
    reason = reason or (run.repeated_turn() if is_new else "")
    reruns.trust_progress(turns if has_effect else ())
    if not call_of(name) and (delegate := DELEGATE.get()) and delegate.is_confirmed:
        reason = reason or reruns.check_approved(turns, name)
    for rerun in filter(reruns.is_judged, reruns.around(turns) if has_effect and not reason else ()):
        if rerun.agent not in run.restarts.kept and name not in rerun.reusable and reruns.is_new(rerun):
            _assume_done(run, [step for step in rerun.reusable if step not in run.requested])
    if reason := reason or ("" if run.is_strict else detour):
        run.failure = run.failure or reason
        raise AmendsError(reason)


def step_claimed(run: Run, name: str) -> None:
    """Note a step whose outcome the running code has received, or a step or a sub-agent that it keeps."""
    if name not in run.requested and name not in run.steps.inherited:
        run.restarts.kept.add(name)
        run.saga.keep(*run.restarts.steps_of(name))
        return
    run.restarts.keep(name)
    if call_of(name) or not run.ctx.is_resumable:
        return
    agent, actions = _OWNER.get()
    if delegate := DELEGATE.get():
        actions = delegate.actions
    else:
        run.unrecorded[name] = Requester(agent, _RUNNING.get())
    if actions is not None and all(event.actions is not actions for event in run.ctx.session.events):
        _add(actions, name, None)


async def record_result(run: Run, name: str) -> None:
    """Store that the running code is about to get a step's result."""
    delegate = DELEGATE.get()
    is_forgotten = delegate and delegate.events and _OWNER.get()[0] is None  # An `AgentTool`'s model chose the step.
    if call_of(name) or is_forgotten or name in run.restarts.received or run.live:
        return
    try:
        await _store(run, {RECEIVED: {name: _requester()}, PATH: _path(_RUNNING.get())})
    except Exception:
        log.warning("the session did not record the result of step %s", name, exc_info=True)


async def record_dropped(run: Run, ctx: InvocationContext, event: Event) -> None:
    """Store that a stage has finished if a custom agent has not yielded its event. It would look interrupted."""
    step = (event.custom_metadata or {}).get(STEP)
    if not step or run.live or run.delegate_of(ctx.session) or not open_turns(run) or step in run.restarts.received:
        return
    if not any((other.custom_metadata or {}).get(STEP) == step for other in reversed(ctx.session.events)):
        await _store(run, {RECEIVED: {step: ""}})


async def record_return(run: Run, agent: BaseAgent) -> None:
    """Judge a custom agent's turns. Store which steps it has skipped, so that a later `keep` leaves them out."""
    if not is_custom(agent):
        return
    run.restarts.rejoin(agent.name)
    if not run.history.questions():
        run.restarts.doubts.leave(agent.name, has_repeated_state=run.restarts.inputs.has_repeated(agent.name))
        await _judge_doubts(run)
    if (skipped := run.restarts.leave(agent.name)) is not None:
        await _store(run, {DROPPED: {agent.name: skipped}})


async def record_restored(run: Run, values: dict[str, Any]) -> None:
    """Set state keys back to the values of a turn that does not run again."""
    await _store(run, {RESTORED: sorted(values)}, values)


async def _store(run: Run, metadata: dict[str, Any], state: dict[str, Any] | None = None) -> None:
    """Add an event straight to the session service, because the running code cannot yield one here."""
    ctx = run.ctx
    branch = run.whole.first.branch
    async with run.writing:
        event = Event(
            invocation_id=ctx.invocation_id, author=run.sequence.name, branch=branch, custom_metadata=metadata
        )
        event.actions.state_delta = state or {}
        run.known.add(event.id)
        try:
            await append_event(ctx.session_service, ctx.session, event)
        except StaleSessionError as error:  # A concurrent run is further on, so it decides.
            run.steps.saga.detach()
            run.failure = run.failure or error
            raise
        hide_records(run)


def hide_records(run: Run) -> None:
    """Remove the records of steps from this run's copy of the session. Agents look at its last event.

    Those of a parallel sequence stay, because it may have yet to read them.
    """
    events = run.ctx.session.events
    own = (run.sequence.name, run.whole.first.branch)
    events[:] = [
        event
        for event in events
        if (event.author, event.branch) != own or {RECEIVED, DROPPED}.isdisjoint(event.custom_metadata or {})
    ]


async def judge_skipped(run: Run, event: Event | None) -> None:
    """Roll back or record an assumption if restarted code has skipped steps. None stands for the commit."""
    if run.failure or (event and event.partial):
        return
    skipped, reason = run.restarts.close(event)
    if skipped and run.is_strict:
        reason = f"code that started again did not repeat or keep these steps: {', '.join(skipped)}"
    elif skipped and (agent := run.restarts.reruns.chose_again):
        reason = f"{agent} started again and answered differently. The run skipped {', '.join(skipped)}: {ADVICE}"
    if event and not reason:
        reason = run.restarts.reruns.check_progress(event.author, changes_in(event).items())
    if reason:
        await run.fail(reason)
        return
    _assume_done(run, skipped)
    await _judge_doubts(run)
    if event is None:
        return
    assumptions = run.restarts.assumptions
    if unrecorded := [text for text, is_recorded in assumptions.items() if not is_recorded]:
        event.custom_metadata = {**(event.custom_metadata or {}), ASSUMED: unrecorded}
        assumptions |= dict.fromkeys(unrecorded, True)
    for name, agent_path in run.restarts.paths.items() if event.actions.agent_state is not None else ():
        if event.author in dict(agent_path[:-1]):  # The agents below start afresh.
            run.restarts.reruns.forget(name)
            run.restarts.doubts.of.pop(name, None)


async def _judge_doubts(run: Run) -> None:
    for problem, is_fatal in run.restarts.doubts.problems():
        if is_fatal:
            await run.fail(problem)
            return
        assume(run, problem)


def _assume_done(run: Run, steps: list[str]) -> None:
    if steps:
        assume(run, f"it keeps steps that restarted code did not request again: {', '.join(steps)}; {_USE_RERUN}")


def assume(run: Run, problem: str) -> None:
    """Make a commit unproven, and log why."""
    if problem not in run.restarts.assumptions:
        run.restarts.assumptions[problem] = False
        log.warning("saga %s rests on an assumption: %s", run.steps.saga.saga_id, problem)


def record_steps(run: Run, event: Event) -> None:
    """List the steps that this event completes. A custom agent completes them with a change of state."""
    if event.partial:
        return
    _record_inputs(run, event)
    if calls := {call: run.tool_steps[call] for call in run.unrecorded_calls}:
        event.custom_metadata = {**(event.custom_metadata or {}), TOOL_STEPS: calls}
        run.unrecorded_calls.clear()
    actions = event.actions
    paths = run.restarts.paths
    if event.author in paths and run.sequence.find_agent(event.author) is None:
        event.custom_metadata = {**(event.custom_metadata or {}), PATH: paths[event.author]}
    is_checkpoint = actions.agent_state is not None or bool(actions.end_of_agent)
    has_progress = is_checkpoint or bool(actions.state_delta)
    for name, requester in list(run.unrecorded.items()):
        agent = _owner(requester, event)
        if name in actions.state_delta.get(OWN_STEPS, ()):
            del run.unrecorded[name]
        elif (
            agent is None
            or isinstance(agent, LlmAgent)
            or (event.author == agent.name and has_progress)
            or (is_checkpoint and event.author in dict(paths.get(agent.name, ())))
        ):
            _add(actions, name, agent)
            del run.unrecorded[name]


def _record_inputs(run: Run, event: Event) -> None:
    inputs = run.restarts.inputs
    path = dict(run.restarts.paths.get(event.author, ()))
    if path.get(event.author):
        inputs.observe(event)
    if begun := {name: inputs.unrecorded.pop(name) for name in path if name in inputs.unrecorded}:
        event.custom_metadata = {**(event.custom_metadata or {}), INPUTS: begun}
    if event.actions.end_of_agent:
        run.progress.states.pop(event.author, None)
    if not run.is_decided:
        run.restarts.reruns.record(event, custom_children(tuple(path.items())))
    is_point = begun or event.actions.state_delta or event.actions.agent_state is not None
    if is_point and (unclaimed := run.restarts.unclaimed()):
        event.custom_metadata = {**(event.custom_metadata or {}), UNCLAIMED: unclaimed}


def _owner(requester: Requester, event: Event) -> BaseAgent | None:
    """Return a step's agent. A custom agent may have left its sub-agent early: only that one's event rules it out."""
    custom = next(filter(is_custom, reversed(requester.running)), None)
    if custom is None or (custom is not requester.running[-1] and event.author == requester.running[-1].name):
        return requester.owner
    return custom


def load_tool_steps(run: Run) -> None:
    """Read the `TOOL_STEPS` of earlier runs. Earlier releases recorded only the steps that succeeded."""
    events = run.history.events()
    tools = {call_digest(event.id, call.id): call.name or "" for event in events for call in event.get_function_calls()}
    for metadata in (event.custom_metadata or {} for event in events):
        for step, call in metadata.get(RECEIVED, {}).items():
            if call in tools and is_named_after(tools[call], step):
                named = [step for step in run.steps.inherited if is_named_after(tools[call], step)]
                run.tool_steps.setdefault(call, [tools[call], *named])
        run.tool_steps |= metadata.get(TOOL_STEPS, {})


def recorded_steps(run: Run) -> set[str]:
    return {name for event in run.history.events() for name in event.actions.state_delta.get(OWN_STEPS, ())}


def _add(actions: EventActions, name: str, owner: BaseAgent | None) -> None:
    actions.state_delta[OWN_STEPS] = {**actions.state_delta.get(OWN_STEPS, {}), name: owner.name if owner else ""}
