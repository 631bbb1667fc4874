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
    UNACCEPTED,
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
    parents = tuple(ancestors(agent))[::-1]
    running = _RUNNING.get()
    parent_names = [parent.name for parent in parents]
    if run.sequence.name in parent_names:
        return parents[parent_names.index(run.sequence.name) :]
    root = parent_names[0] if parents else agent.name
    running_names = [running_agent.name for running_agent in running]
    if root in running_names:
        running = running[: running_names.index(root)]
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
        callers = _callers(run, agent)
        _RUNNING.set(callers)
        if callers:
            parent = callers[-1]
    if agent.after_agent_callback:
        _OWNER.set((None, actions))
    else:
        owner = None if isinstance(parent, LlmAgent) else parent
        _OWNER.set((owner, None))


def _requester() -> str:
    """Return the name of the agent, or the digest of the tool call, whose own code is running."""
    delegate = DELEGATE.get()
    agent, _ = _OWNER.get()
    running = _RUNNING.get()
    if agent is None and running and is_custom(running[-1]):
        agent = running[-1]
    if delegate:
        return delegate.call
    return agent.name if agent else ""


def _add_tool_step(run: Run, name: str) -> None:
    """Add a step to the `TOOL_STEPS` of each running required tool that it is named after."""
    delegate = DELEGATE.get()
    if call_of(name) or delegate is None:
        return
    for call, tool in delegate.required.items():
        if is_named_after(tool, name):
            run.tool_steps[call] = [*run.tool_steps.get(call, [tool]), name]
            run.unrecorded_calls.add(call)


def step_requested(run: Run, name: str) -> None:
    """Refuse a step of code that has started again and has visibly chosen differently."""
    reruns = run.restarts.reruns
    turns = open_turns(run)
    is_own_step = not call_of(name)  # It comes from `current_saga()`, not from a tool or a stage.
    has_effect = name not in run.steps.read_only
    is_new = has_effect and name not in run.requested and name not in run.steps.inherited
    run.requested.add(name)
    _add_tool_step(run, name)
    detour = ""
    if has_effect or not reruns.around(turns):  # A rerun reads again, and that is no other branch.
        owner = _requester() if is_own_step else ""
        detour = run.restarts.request(name, _path(_RUNNING.get()), owner)
    if has_effect:
        reruns.add(turns, STEP_NAME + name)
    if is_own_step:
        _note_own_step(run, name, turns, has_effect=has_effect)
    reason = _judge_new_step(run, name, turns) if is_new else ""
    if has_effect:
        reruns.trust_progress(turns)
    delegate = DELEGATE.get()
    if is_own_step and delegate and delegate.is_confirmed:
        reason = reason or reruns.check_approved(turns, name)
    if has_effect and not reason:
        _assume_passed_steps_done(run, name, turns)
    if not reason and not run.is_strict:
        reason = detour
    if reason:
        run.failure = run.failure or reason
        raise AmendsError(reason)


def _note_own_step(run: Run, name: str, turns: list[str], *, has_effect: bool) -> None:
    """Note that the user's code has added a step to the turns of these agents."""
    if has_effect:
        run.restarts.reruns.add(turns, fact(CODE, "step", name))
    for turn in run.turns.values():
        turn.is_supplied |= turn.agent.name in turns


def _judge_new_step(run: Run, name: str, turns: list[str]) -> str:
    """Return a reason if the turns of these agents may not add a step with an effect."""
    # A stage's request may differ only by a time, so its parent must declare that it continues midway.
    is_stage_step = call_of(name).startswith("s")
    must_accept = run.is_strict or is_stage_step
    is_kept = not run.restarts.kept.isdisjoint(turns)
    # Earlier releases let a model take its next item. Before an unfinished sub-agent, that is a second choice.
    trusts_model = not (must_accept or is_kept or any(map(run.restarts.is_on_the_way, turns)))
    is_refused = must_accept and not is_kept
    reason = run.restarts.reruns.judge(turns, name, is_refused=is_refused, trusts_model=trusts_model)
    return reason or run.repeated_turn()


def _assume_passed_steps_done(run: Run, name: str, turns: list[str]) -> None:
    """If a step belongs to a rerun that is a new turn, assume that the finished turns' other steps are done."""
    reruns = run.restarts.reruns
    for rerun in filter(reruns.is_judged, reruns.around(turns)):
        if rerun.agent not in run.restarts.kept and name not in rerun.reusable and reruns.is_new(rerun):
            _assume_done(run, [step for step in rerun.reusable if step not in run.requested])


def step_accepted(run: Run, name: str) -> None:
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
    agent, _ = _OWNER.get()
    is_forgotten = delegate and delegate.events and agent is None  # An `AgentTool`'s model chose the step.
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
    sequence_place = (run.sequence.name, run.whole.first.branch)
    events[:] = [
        event
        for event in events
        if (event.author, event.branch) != sequence_place or {RECEIVED, DROPPED}.isdisjoint(event.custom_metadata or {})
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
    if event.actions.agent_state is not None:
        _forget_below(run, event.author)


def _forget_below(run: Run, agent: str) -> None:
    """Let the agents below one that has recorded its position start afresh."""
    for name, path in run.restarts.paths.items():
        if agent in dict(path[:-1]):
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
    changes_state = bool(actions.state_delta)  # Read it first, because `_add` changes the state too.
    for name, requester in list(run.unrecorded.items()):
        agent = _owner(requester, event)
        if name in actions.state_delta.get(OWN_STEPS, ()):
            del run.unrecorded[name]
        elif _completes_step(run, event, agent, changes_state=changes_state):
            _add(actions, name, agent)
            del run.unrecorded[name]


def _completes_step(run: Run, event: Event, owner: BaseAgent | None, *, changes_state: bool) -> bool:
    """Return whether an event completes a step that `owner` has requested."""
    if owner is None or isinstance(owner, LlmAgent):
        return True
    actions = event.actions
    is_checkpoint = actions.agent_state is not None or bool(actions.end_of_agent)
    if event.author == owner.name and (is_checkpoint or changes_state):
        return True
    return is_checkpoint and event.author in dict(run.restarts.paths.get(owner.name, ()))


def _record_inputs(run: Run, event: Event) -> None:
    inputs = run.restarts.inputs
    is_custom_by_name = dict(run.restarts.paths.get(event.author, ()))
    if is_custom_by_name.get(event.author):
        inputs.observe(event)
    begun = {name: inputs.unrecorded.pop(name) for name in is_custom_by_name if name in inputs.unrecorded}
    if begun:
        event.custom_metadata = {**(event.custom_metadata or {}), INPUTS: begun}
    if event.actions.end_of_agent:
        run.progress.states.pop(event.author, None)
    if not run.is_decided:
        run.restarts.reruns.record(event, custom_children(tuple(is_custom_by_name.items())))
    is_point = begun or event.actions.state_delta or event.actions.agent_state is not None
    if is_point and (unaccepted := run.restarts.unaccepted()):
        event.custom_metadata = {**(event.custom_metadata or {}), UNACCEPTED: unaccepted}


def _owner(requester: Requester, event: Event) -> BaseAgent | None:
    """Return a step's agent. A custom agent may have left its sub-agent early: only that one's event rules it out."""
    custom = next(filter(is_custom, reversed(requester.running)), None)
    if custom is None:
        return requester.owner
    innermost = requester.running[-1]
    if custom is not innermost and event.author == innermost.name:
        return requester.owner
    return custom


def load_tool_steps(run: Run) -> None:
    """Read the `TOOL_STEPS` of earlier runs. Earlier releases recorded only the steps that succeeded."""
    events = run.history.events()
    tools = {call_digest(event.id, call.id): call.name or "" for event in events for call in event.get_function_calls()}
    for event in events:
        metadata = event.custom_metadata or {}
        for step, call in metadata.get(RECEIVED, {}).items():
            if call in tools and is_named_after(tools[call], step):
                tool = tools[call]
                named = [name for name in run.steps.inherited if is_named_after(tool, name)]
                run.tool_steps.setdefault(call, [tool, *named])
        run.tool_steps |= metadata.get(TOOL_STEPS, {})


def recorded_steps(run: Run) -> set[str]:
    return {name for event in run.history.events() for name in event.actions.state_delta.get(OWN_STEPS, ())}


def _add(actions: EventActions, name: str, owner: BaseAgent | None) -> None:
    listed = actions.state_delta.get(OWN_STEPS, {})
    actions.state_delta[OWN_STEPS] = {**listed, name: owner.name if owner else ""}
