"""Decides which turn of a sub-agent a restarted custom agent means: a finished one, the unfinished one or a new one.

The custom agent may start from the top or continue midway. If the input that it gives the sub-agent does not show
which, the turn runs as a rerun, and `Reruns` judges it by the facts that this module collects.

An input that fits no earlier turn starts a new one. In a rerun, an equal request gets its recorded result. The custom
agent then gets:

* For a skipped turn, the state that the turn wrote, even if the custom agent or another sub-agent writes that key too.
  It also gets copies of the turn's stored events, without partial events and answered questions. Only the agents above
  the turn see these copies.
* For an unfinished turn with `resume="rerun"`, such copies and then the new events.
* For an unfinished turn with `resume=True`, only the new events, as in plain ADK, because code that continues midway
  has already used the others.
* For a rerun with `resume="rerun"`, the turn's new events. Its tools return their results without `already_done`.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from google.adk.agents.llm_agent import LlmAgent
from google.adk.tools.base_tool import BaseTool
from google.genai import types

from amends.adk._internals import CONFIRMATION, CREDENTIAL, EXIT_LOOP, is_custom, is_parallel_agent
from amends.adk._records.history import descendants, parts_of
from amends.adk._records.keys import FACTS
from amends.adk._replay.own_steps import assume, open_turns
from amends.adk._replay.past_events import has_results, repeat_events
from amends.adk._replay.past_state import end_replay, replay, restore
from amends.adk._restarts.reruns import ADVICE, CODE, MAY_BE_DUE, MODEL, PROGRESS, SAME_ITEMS, STEP_NAME, fact
from amends.adk._restarts.skipped_steps import custom_children
from amends.adk._restarts.turn_inputs import Input, value_digest
from amends.adk._run import Run, Turn, call_event, written
from amends.errors import AmendsError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from google.adk.agents.base_agent import BaseAgent
    from google.adk.agents.context import Context
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event
    from google.adk.models.llm_request import LlmRequest
    from google.adk.models.llm_response import LlmResponse
    from google.protobuf.message import Message

    from amends.adk._records.steps import Request, Result

_MAX_EQUAL_TURNS = 3
_SAME_INPUT = "write the same values after a restart, or yield an agent_state after each turn and continue from it"


async def match_turn(run: Run, agent: BaseAgent, ctx: InvocationContext) -> tuple[bool, str]:
    """Pass the finished turns before the one that starts now.

    Returns:
        Whether that turn is finished, and a reason to roll back if it can neither run nor be skipped.
    """
    name = agent.name
    restarts = run.restarts
    reruns = run.restarts.reruns
    if not (callers := restarts.custom_callers(name)):
        return False, ""
    given = restarts.inputs.take(agent, callers, run.ctx.session)
    _, is_parent_custom = restarts.paths[name][-2]
    if not is_parent_custom:  # A built-in parent records its own position.
        return False, ""
    parent = callers[-1]
    given = _ignore_new_values(run, name, given, parent)
    input_facts = [fact(CODE, name, key, value) for key, value in given.given.items()]
    reruns.add(custom_children(restarts.paths[name]), *input_facts)
    turns = restarts.doubts.of[name]
    turns.parent = parent
    turns.is_declared = _is_declared(run, name)
    turns.add(given, restarts.inputs_of(name), is_kept=name in restarts.kept)
    if not run.ctx.is_resumable:
        return False, ""
    if not run.is_strict and len(turns.inputs) == 1 and turns.matched and not turns.is_alike:
        restarts.continue_at(name, turns.matched)  # The input identifies a later turn, so the loop continues midway.
    restarts.inputs.unrecorded[name] = given.whole
    if run.is_decided:
        return await _match_after_outcome(run, agent, ctx, given)
    if reruns.left[name] > 0:
        _rerun(run, agent, parent)
        return False, ""
    return await _match(run, agent, ctx, given, parent)


def _ignore_new_values(run: Run, agent: str, given: Input, parent: str) -> Input:
    """Let the other values identify a turn on the way to an unfinished one. A new value may only be a time."""
    turns, finished = run.restarts.turns_of(agent)
    if run.is_strict or run.is_decided or not run.ctx.is_resumable or finished not in turns:
        return given
    if recorded := given.as_recorded(turns.values()):
        assume(run, _other_input(run, parent, agent, given))
    return recorded or given


def _other_input(run: Run, parent: str, agent: str, given: Input) -> str:
    """Return the reason for an input that no finished turn had."""
    turns, _ = run.restarts.turns_of(agent)
    names = ", ".join(_describe_key(key) for key in given.new_keys(turns.values()))
    problem = f"{parent} started again and gave {agent} other input than in its finished turns"
    if names:
        problem += f" ({names})"
    advice = _SAME_INPUT if run.is_strict else ADVICE
    return f"{problem}: {advice}"


def _describe_key(key: str) -> str:
    """Name a key of an input, which is "state:KEY", "text" or "instruction"."""
    _, colon, state_key = key.partition(":")
    return f"state key {state_key!r}" if colon else f"its {key}"


def _is_declared(run: Run, agent: str) -> bool:
    """Return whether the user has declared that an agent's parent starts from the top."""
    return run.is_strict and agent not in run.restarts.kept


async def _match_after_outcome(run: Run, agent: BaseAgent, ctx: InvocationContext, given: Input) -> tuple[bool, str]:
    """Skip a turn if a finished one had its input and its requests. No rerun is possible, because nothing is undone."""
    name = agent.name
    restarts = run.restarts
    turns, finished = restarts.turns_of(name)
    fitting = [number for number, turn in turns.items() if given.fits(turn)]
    is_known = len(fitting) == 1
    if is_known and not run.is_strict:
        is_known = len(turns) == 1 and restarts.is_on_the_way(name)
    for number in fitting:
        if number >= finished:
            continue
        is_equal = await _has_equal_requests(run, agent, ctx, number)
        if is_equal is not False and _was_supplied(run, agent) and not is_known:
            return False, f"{name} started again, and its input does not show whether its turn is finished: {ADVICE}"
        if is_equal:
            if restarts.stages_in(name, number):
                assume_sent(run, [name])
            await replay(run, name, restarts.outputs_of(name, number))
            repeat_events(run, agent, ctx, number, is_finished=True)
            restarts.take_turn(name, number)
            return True, ""
    if name in run.progress.states and fitting and fitting[-1] >= finished:  # ADK continues that turn.
        restarts.take_turn(name, fitting[-1])
    _forget_ends(run, agent)
    return False, ""


def assume_sent(run: Run, agents: list[str]) -> None:
    """Note that these turns after the outcome do not send a request, because an earlier run has sent an equal one."""
    for name in agents:
        turns = run.restarts.doubts.of[name]
        turns.is_assumed |= not turns.is_declared


async def _has_equal_requests(run: Run, agent: BaseAgent, ctx: InvocationContext, number: int) -> bool | None:
    """Compare the requests that an agent's stages would make with those of a finished turn. None means unknown."""
    first_events = {event.author: event for event in reversed(run.restarts.stages_in(agent.name, number))}
    stages: list[Any] = [
        member for member in descendants([agent]) if member.name in first_events and hasattr(member, "action")
    ]
    changes = [await stage.differences(run, ctx, first_events[stage.name]) for stage in stages]
    if any(changes):
        return False
    return None if None in changes else True


async def _match(run: Run, agent: BaseAgent, ctx: InvocationContext, given: Input, parent: str) -> tuple[bool, str]:
    """Match a turn before the outcome. Return as `match_turn` does."""
    name = agent.name
    restarts = run.restarts
    reruns = run.restarts.reruns
    finished = run.progress.ends[name] if run.ctx.end_of_agents.get(name) else 0
    is_waiting = any(run.is_below(call.owner, name) for call in run.history.calls() if call.is_open or call.is_unused)
    if is_waiting and run.lists_own_steps:  # `Progress` has none then: earlier releases ended an agent that waited.
        _, finished = restarts.turns_of(name)
    if finished <= 0:
        _check_unfinished(run, agent, given, parent)
        return False, ""
    number, is_certain = _find(run, agent, given, finished, is_waiting=is_waiting)
    if number is None or (number == finished and _may_ask_forever(run, name, given)):
        return False, _other_input(run, parent, name, given)
    if is_certain and number < finished:
        is_equal = await _has_equal_requests(run, agent, ctx, number)
        if not is_equal:
            problem = "cannot compare its requests with" if is_equal is None else "has other requests than"
            return False, f"{parent} started again, and {name} {problem} its finished turn: {SAME_ITEMS}"
        await _skip(run, agent, ctx, number)
        return True, ""
    if not is_certain:
        reruns.left[name] = finished - number if number < finished else finished
        _rerun(run, agent, parent)
        if name in run.progress.states and reruns.is_judged(reruns.active[name]):
            restarts.pass_turns(name, number)
            restarts.enter(name)  # An unfinished rerun also stands for the turn that it repeats.
    elif number == finished and name not in restarts.kept:
        turns, _ = restarts.turns_of(name)
        first_fit = next(filter(given.fits, turns.values()), given.whole)
        changes = given.whole.items() - first_fit.items()
        reruns.progress[name] = [fact(PROGRESS, parent, key, value) for key, value in changes]
        if turns.get(finished) == given.whole and first_fit != given.whole:
            restarts.rejoin(parent)
            restarts.doubts.of[name].is_counted = True
    passed_count = number if is_certain or name not in run.progress.states else finished
    restarts.pass_turns(name, passed_count)
    _forget_ends(run, agent)
    return False, ""


def _may_ask_forever(run: Run, agent: str, given: Input) -> bool:
    """Return whether a loop from the top may be using the answer to a later item's question for its first item.

    It would then ask that question again after each answer. With "rerun", the passed steps rule out a commit anyway.
    """
    restarts = run.restarts
    turns, finished = run.restarts.turns_of(agent)
    if agent in restarts.kept or finished not in turns or given.fits(turns[finished]):
        return False
    if run.is_strict and not set(restarts.unaccepted()).isdisjoint(restarts.reruns.finished_steps(agent)):
        return True
    calls_by_turn = {number: _calls_with_arguments(restarts.events_of(agent, number)) for number in turns}
    unfinished_calls = calls_by_turn[finished]
    equal_turns = [calls for calls in calls_by_turn.values() if unfinished_calls <= calls]
    return bool(unfinished_calls) and len(equal_turns) >= _MAX_EQUAL_TURNS


def endless_question(run: Run) -> str:
    """Return a reason to roll back if the last answers to an open question have only made turns repeat their steps."""
    calls = run.history.calls()
    events = run.history.events()
    answered = [call.target or call for call in calls if call.answer is not None]
    waiting = (call.target or call for call in calls if call.is_open)
    for asked in waiting:
        author = asked.event.author
        key = _call_digest(asked.call)
        equal = [call.event for call in answered if (call.event.author, _call_digest(call.call)) == (author, key)]
        if len(equal) < _MAX_EQUAL_TURNS:
            continue
        callers = run.restarts.custom_callers(author)
        if not callers:
            continue
        first = events.index(equal[-_MAX_EQUAL_TURNS])
        later = events[first:]
        turns = custom_children(run.restarts.paths[author])
        ends = [event for event in later if event.actions.end_of_agent and event.author in turns]
        results = (response.response or {} for event in later for response in event.get_function_responses())
        has_repeated = any(result.get("already_done") for result in results) or bool(_steps_in(later))
        if len(ends) >= _MAX_EQUAL_TURNS and has_repeated and _steps_in(later) <= _steps_in(events[:first]):
            advice = SAME_ITEMS if run.is_strict else ADVICE
            return f"{callers[-1]} started again, and {author} asks again after each answer: {advice}"
    return ""


def _steps_in(events: list[Event]) -> set[str]:
    """Return the steps that turns under custom agents have requested."""
    facts_by_turn = (facts for event in events for facts in (event.custom_metadata or {}).get(FACTS, {}).values())
    return {fact for facts in facts_by_turn for fact in facts if fact.startswith(STEP_NAME)}


def _calls_with_arguments(events: list[Event]) -> set[str]:
    calls = (call for event in events for call in event.get_function_calls())
    return {_call_digest(call) for call in calls if call.args and call.name not in (CONFIRMATION, CREDENTIAL)}


def _check_unfinished(run: Run, agent: BaseAgent, given: Input, parent: str) -> None:
    """Note an assumption if ADK continues a turn that had another input. Its parent may mean the next item."""
    name = agent.name
    turns, _ = run.restarts.turns_of(name)
    recorded = turns.get(0)
    is_continued = name in run.progress.states and not (is_custom(agent) or hasattr(agent, "action"))
    if is_continued and recorded and not (given.fits(recorded) or _is_declared(run, name)):
        assume(run, f"{parent} started again, and {name} continued an unfinished turn with another input: {ADVICE}")


async def _skip(run: Run, agent: BaseAgent, ctx: InvocationContext, number: int) -> None:
    turns = run.restarts.doubts.of[agent.name]
    is_unchecked = _was_supplied(run, agent)
    if turns.is_declared:
        turns.is_assumed |= is_unchecked
    else:
        turns.is_assumed |= run.restarts.reruns.has_steps(agent.name)
    if is_unchecked:
        run.restarts.reruns.skip_unchecked(agent.name)
    await replay(run, agent.name, run.restarts.outputs_of(agent.name, number))
    repeat_events(run, agent, ctx, number, is_finished=True)
    run.restarts.pass_turns(agent.name, number)
    run.progress.ends[agent.name] = max(run.progress.ends[agent.name] - number - 1, 0)


def _rerun(run: Run, agent: BaseAgent, parent: str) -> None:
    name = agent.name
    run.restarts.reruns.begin(
        name, parent, is_unfinished=name in run.progress.states, is_declared=_is_declared(run, name)
    )


def cancel_turn(run: Run, agent: str) -> None:
    """Forget a turn that ends without an event."""
    run.restarts.inputs.unrecorded.pop(agent, None)
    run.restarts.reruns.cancel(agent)


def _forget_ends(run: Run, agent: BaseAgent) -> None:
    """Let an agent run. In a new turn, the agents below it run too."""
    members = [agent] if agent.name in run.progress.states else descendants([agent])
    for member in members:
        if run.progress.ends[member.name] > 0:
            del run.progress.ends[member.name]
            run.ctx.end_of_agents.pop(member.name, None)


async def start_turn(run: Run, agent: BaseAgent, ctx: InvocationContext) -> None:
    """Clear what earlier turns have left in the state and in a built-in group. ADK resets only a `LoopAgent`'s."""
    if not (run.ctx.is_resumable and run.restarts.custom_callers(agent.name)):
        return
    reruns = run.restarts.reruns
    is_stage = hasattr(agent, "action")
    around = reruns.around(custom_children(run.restarts.paths[agent.name]))
    may_be_rerun = is_custom(agent) or any(is_stage or reruns.is_judged(rerun) for rerun in around)
    if not may_be_rerun:
        end_replay(run, ctx.branch)  # The turn is new or unfinished.
        _, finished = run.restarts.turns_of(agent.name)
        if agent.name in run.ctx.agent_states:
            await restore(run, agent.name, run.restarts.outputs_of(agent.name, finished))
            _continue_turn(run, agent, ctx, finished)
    if not (is_custom(agent) or isinstance(agent, LlmAgent) or agent.name in run.ctx.agent_states):
        for descendant in descendants(agent.sub_agents):
            del run.progress.ends[descendant.name]
            run.ctx.set_agent_state(descendant.name)
    if is_parallel_agent(agent.parent_agent):
        # The parent ends only if each child has this flag, which a custom or a skipped agent never sets.
        run.ctx.end_of_agents[agent.name] = True


def _continue_turn(run: Run, agent: BaseAgent, ctx: InvocationContext, number: int) -> None:
    if agent.name in run.restarts.continued:
        check_ends(run, [agent.name])
        return
    events = (event for event in run.restarts.events_of(agent.name, number) if not event.long_running_tool_ids)
    final = (event for event in events if event.content and event.is_final_response())
    run.restarts.continued[agent.name] = any(not event.actions.requested_tool_confirmations for event in final)
    if _is_declared(run, agent.name):
        repeat_events(run, agent, ctx, number, is_finished=False)
    elif has_results(run, agent, ctx, number):  # Code that continues midway has already used them.
        parent = run.restarts.custom_callers(agent.name)[-1]
        assume(run, f"{parent} started again, and did not get the earlier results of {agent.name}'s turn: {ADVICE}")


def check_ends(run: Run, agents: Iterable[str]) -> None:
    """Note an assumption if a parent has left a continued turn before its end, as with a `break` at its answer.

    Earlier runs have then left it too, so the turn may have been finished, and may stand for several items.
    """
    if run.history.questions():
        return
    for name in agents:
        if run.restarts.continued.get(name) and name in run.progress.states:
            problem = f"{name} may have repeated a finished turn: read its events to the end, without a break"
            assume(run, f"{run.restarts.custom_callers(name)[-1]} started again, and {problem}")


def _may_run_again(run: Run, agent: BaseAgent) -> bool:
    """Earlier releases ran a finished agent again, and custom agents may rely on that. They had no stages."""
    return not run.is_strict and not any(hasattr(descendant, "action") for descendant in descendants([agent]))


def _find(run: Run, agent: BaseAgent, given: Input, finished: int, *, is_waiting: bool) -> tuple[int | None, bool]:
    """Return the turn's number, counted from the next one, and whether the input settles it.

    `finished` stands for the unfinished turn or a new one, and None for a turn that can neither run nor be skipped.
    """
    name = agent.name
    restarts = run.restarts
    turns, _ = restarts.turns_of(name)
    is_on_the_way = restarts.is_on_the_way(name)
    is_kept = name in restarts.kept
    equal = [number for number in range(finished + 1) if turns.get(number) == given.whole]
    fitting = [number for number in range(finished + 1) if given.fits(turns.get(number))]
    if _is_declared(run, name) and fitting:
        is_ambiguous = len(fitting) > 1 or (len(turns) == 1 and restarts.reruns.has_steps(name))
        is_unfinished = is_waiting or is_on_the_way or name in run.progress.states
        needs_check = is_ambiguous and not is_unfinished and _was_supplied(run, agent)
        return fitting[0], not (needs_check or restarts.reruns.is_interrupted(name))
    if is_waiting and finished in equal:
        return finished, len(equal) == 1
    if equal:
        number = equal[0]
    elif is_kept or (_may_run_again(run, agent) and not is_on_the_way):
        return finished, True
    elif fitting or (is_on_the_way and len(turns) <= 1):
        number = min(fitting, default=0)
    elif run.is_strict or is_waiting or _may_run_again(run, agent):
        return finished, True  # With "rerun", the steps of the passed turns roll the saga back.
    else:
        return None, True
    # A rerun would continue an unfinished turn with another turn's input, so only a position is worth that check.
    may_check = name not in run.progress.states or restarts.doubts.of[name].is_numbered
    # Distinct inputs may only count the items. After a rerun, a later agent may read what that has written.
    distinct_inputs = {frozenset(turn.items()) for turn in turns.values()}
    are_all_distinct = len(turns) > 1 and len(distinct_inputs) == len(turns)
    is_distinct = are_all_distinct and not (may_check and restarts.reruns.left)
    is_planner = is_on_the_way and _only_plans(run, agent)
    fitting_inputs = [turn for turn in turns.values() if given.fits(turn)]
    is_identified = len(fitting_inputs) == 1 and (is_distinct or is_planner)
    if number == finished:
        return number, True
    is_certain = is_identified and not (may_check and _was_supplied(run, agent))
    return number, is_certain


def _only_plans(run: Run, agent: BaseAgent) -> bool:
    """Return whether an agent has no tools, or has used none and added no step."""
    if isinstance(agent, LlmAgent) and not (dict(agent)["tools"] or agent.sub_agents):
        return True
    callers = (call.owner for call in run.history.calls() if call.call.name != EXIT_LOOP)
    has_called = any(run.is_below(caller, agent.name) for caller in callers)
    return not (has_called or run.restarts.reruns.has_steps(agent.name) or _was_supplied(run, agent))


def has_plugins(run: Run) -> bool:
    return len(run.ctx.plugin_manager.plugins) > 1  # One is the sequence's own.


def _builds_input(agent: BaseAgent) -> bool:
    return is_custom(agent) or callable(getattr(agent, "instruction", None))


def _was_supplied(run: Run, agent: BaseAgent) -> bool:
    """Return whether code has given a recorded turn something that its input does not show. Logging gives nothing."""
    return agent.name in run.restarts.supplied or any(map(_builds_input, descendants([agent])))


async def reuse_step(
    run: Run, request: Request, again: Callable[[], Message] | None = None, *, may_be_due: bool = True
) -> Result | None:
    """Return the result of a finished turn's step, if a rerun makes the same repeatable request.

    `again` builds a stage's request once more. For `may_be_due`, see `Reruns.reuse`.
    """
    reruns = run.restarts.reruns
    turns = open_turns(run)
    name = run.steps.find_equal(request, reruns.reusable(turns)) if request.repeatable else ""
    if not name:
        return None
    if again and run.steps.differences(request, name, again):
        return None
    is_tool_call = request.call.startswith("t")
    if is_tool_call and not request.delegated and run.steps.step_of(request):
        return None  # ADK replays an interrupted call.
    if reason := reruns.reuse(turns, name, may_be_due=may_be_due):
        await run.fail(reason)
        raise AmendsError(reason)
    return await run.steps.reuse(request, name)


def note_replay(run: Run, request: Request) -> None:
    """Note an assumption if a custom agent inside an `AgentTool` gets an earlier run's result for a request."""
    has_effect = request.repeatable and not request.action.options.get("read_only")
    if request.delegated and has_effect and not run.is_strict and run.steps.step_of(request) in run.steps.inherited:
        delegated = (
            turn.agent for turn in run.turns.values() if not turn.ended and run.delegate_of(turn.context.session)
        )
        for agent in delegated:
            if is_custom(agent) and agent.find_agent(request.agent):
                assume(run, f"{agent.name} started again, and {request.agent} {MAY_BE_DUE}")


def note_response(run: Run, turn: Turn, response: LlmResponse) -> None:
    """Add the facts of a turn's first prompt, and of a model's calls or else its text."""
    if response.partial or run.is_decided:
        return
    name = turn.agent.name
    reruns = run.restarts.reruns
    turns = open_turns(run)
    parts = parts_of(response.content)
    prompt = _prompt(run, turn.agent, turn.request, turn.prompt) if turn.request and turn.prompt else []
    turn.prompt = None
    calls = [_call_digest(part.function_call) for part in parts if part.function_call]
    text = "".join(part.text for part in parts if part.text and not part.thought)
    reruns.add(turns, *(fact(CODE, name, prompt_text) for prompt_text in prompt))
    reruns.add(turns, *(fact(MODEL, name, answer) for answer in calls or [text]))
    has_saga_tools = any(hasattr(tool, "action") for tool in getattr(turn.agent, "tools", None) or ())
    adds_steps = has_saga_tools or (name in turns and reruns.has_steps(name))
    if calls or (adds_steps and not getattr(turn.agent, "output_key", None)):  # Its steps are its choice.
        return
    if delegate := run.delegate_of(turn.context.session):  # A crash has lost its earlier answer.
        if run.restarts.skipped_by(delegate.call):
            reruns.chose_again = name
    elif turns or not run.ctx.is_resumable:
        has_asked = any(call.is_question and call.owner == name for call in run.history.calls())
        if not has_asked or any(map(reruns.is_judged, reruns.around(turns))):  # It may only have said that it waits.
            reruns.note_answer(turns, name, text)


def response_digest(content: types.Content | None) -> str:
    """Identify the texts and calls of a model's response. ADK adds the calls' ids later."""
    parts = parts_of(content)
    return value_digest([_call_digest(part.function_call) if part.function_call else part.text for part in parts])


def note_arguments(run: Run, turn: Turn, request: Request) -> None:
    """Add the fact of a tool's arguments, which a callback has changed."""
    turn.is_supplied = True
    run.restarts.reruns.add(open_turns(run), fact(CODE, turn.agent.name, value_digest(request.final)))


def _call_digest(call: types.FunctionCall) -> str:
    return value_digest([call.name, call.args or {}])


class RecordedTool(BaseTool):
    """Stands in for a tool that would ask the user again, and returns the recorded results by the calls' digests."""

    def __init__(self, name: str, results: dict[str, Any]) -> None:
        super().__init__(name=name, description="")
        self._results = results

    async def run_async(self, *, args: dict[str, Any], tool_context: Context) -> Any:
        call = types.FunctionCall(name=self.name, args=written(args, tool_context))
        return self._results[_call_digest(call)]


def reuse_answers(run: Run, turn: Turn, response: LlmResponse) -> None:
    """Answer the repeated questions of a rerun on the way to an unfinished sub-agent. Each pause would repeat them."""
    if response.partial or turn.request is None or not run.restarts.reruns.around(open_turns(run)):
        return
    parts = parts_of(response.content)
    calls = [part.function_call for part in parts if part.function_call]
    tools = turn.request.tools_dict
    for name in {call.name or "" for call in calls}:
        if hasattr(tools.get(name), "action"):
            continue
        keys = [_call_digest(call) for call in calls if call.name == name]
        if results := _answers(run, turn.agent.name, keys):
            tools[name] = RecordedTool(name, results)


def replayed_answer(run: Run, context: Context) -> dict[str, Any] | None:
    """Return the result of a `RecordedTool`'s interrupted call. ADK replays it with the long-running tool."""
    event = call_event(context)
    if event is None or context.function_call_id in (event.long_running_tool_ids or ()):
        return None
    keys = [_call_digest(call) for call in event.get_function_calls() if call.id == context.function_call_id]
    return _answers(run, context.agent_name, keys).get(keys[0])


def _answers(run: Run, agent: str, keys: list[str]) -> dict[str, Any]:
    """Return the recorded result of each of these calls by its digest, or nothing unless all repeat a question."""
    reruns = run.restarts.reruns
    turns = open_turns(run)
    answers = dict[str, Any]()
    rerun = reruns.repeating(turns, fact(MODEL, agent, keys[0]))
    if rerun is None:
        return {}
    down_to_rerun = turns[: turns.index(rerun.agent) + 1]
    if not any(map(run.restarts.is_on_the_way, down_to_rerun)):
        return {}
    used = (call for call in run.history.calls() if call.answer is not None and not call.is_unused)
    asked = [call.target or call for call in used]
    results = {
        response.id: response.response for event in run.history.events() for response in event.get_function_responses()
    }
    for number, question in enumerate(asked):
        key = _call_digest(question.call)
        if question.event.author == agent and key in keys and key not in answers and number not in rerun.answered:
            answers[key] = results.get(question.call.id)
            rerun.answered.add(number)
    if answers.keys() != set(keys):
        return {}
    reruns.note_reuse(rerun)
    return answers


def note_results(run: Run, event: Event) -> None:
    """Add the facts of the results that plain and read-only tools have given a model.

    An interim result is no fact. It may hold a new ticket each time, or be lost if the caller stops at the question.
    """
    asked = {*event.actions.requested_tool_confirmations, *event.actions.requested_auth_configs}
    reruns = run.restarts.reruns
    responses = event.get_function_responses()
    path = run.restarts.paths.get(event.author)
    turns = open_turns(run) if path is None else custom_children(path)
    for response in responses:
        if (event.author, response.id) in reruns.plain_calls and response.id not in asked and turns:
            reruns.add(turns, fact(CODE, event.author, value_digest([response.name, response.response])))
    reruns.plain_calls -= {(event.author, response.id) for response in responses}


def _prompt(run: Run, agent: BaseAgent, request: LlmRequest, before: list[str]) -> list[str]:
    """Return the texts of a request that code has built: the instruction, and what the callbacks have added."""
    old = Counter(before)
    new = Counter(texts_in(request))
    added = list(new - old)
    for text in sorted(old - new, key=len, reverse=True):  # A callback has extended or removed it. Keep the extension.
        added = [part.removeprefix(text) if part.startswith(text) else part.removesuffix(text) for part in added]
    # A template counts only for a parent's state. Other keys may hold what the agent's earlier turns have written.
    instruction = getattr(agent, "instruction", "")
    is_built = callable(instruction) or agent.before_agent_callback or has_plugins(run)
    if not is_built:
        placeholders = ("{" + key for key in run.restarts.inputs.earlier_keys())
        is_built = any(placeholder in str(instruction) for placeholder in placeholders)
    system_instruction = before[:1] if is_built else []  # `texts_in` puts it first.
    return [part.strip() for part in (*system_instruction, *added)]


def texts_in(request: LlmRequest) -> list[str]:
    """Return the system instruction, and then the other texts."""
    system: object = getattr(request.config, "system_instruction", None)
    contents = list(request.contents)
    if isinstance(system, types.Content):
        contents.append(system)
    texts = [part.text for content in contents for part in content.parts or [] if part.text]
    return [system if isinstance(system, str) else "", *texts]
