"""Decides which turn of a sub-agent a restarted custom agent means: a finished one, the unfinished one or a new one.

The custom agent may start from the top or continue midway. Only the input that it gives the sub-agent shows which.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends.adk._history import descendants
from amends.adk._own_steps import warn
from amends.adk._prompts import builds_prompt, preview, prompt_of
from amends.adk._run import CURRENT

if TYPE_CHECKING:
    from google.adk.agents.base_agent import BaseAgent
    from google.adk.agents.context import Context
    from google.adk.models.llm_request import LlmRequest

    from amends.adk._inputs import Input
    from amends.adk._run import Run

_ADVICE = "yield an agent_state after each turn of a loop that continues midway"


async def note_prompt(run: Run, agent: BaseAgent, context: Context, request: LlmRequest) -> None:
    """Keep a turn's first request until its response records the prompt."""
    has_custom_parent = any(custom for _, custom in run.restarts.paths.get(agent.name, ())[-2:-1])
    if run.ctx.is_resumable and has_custom_parent and builds_prompt(agent):
        run.restarts.inputs.prompts[agent.name] = await prompt_of(agent, context.get_invocation_context(), request)


async def match_turn(run: Run, agent: BaseAgent, context: Context) -> tuple[bool, str]:
    """Pass the finished turns before the one that starts now.

    Returns:
        Whether that turn is finished, and a reason to roll back if it can neither run nor be skipped.
    """
    name, restarts = agent.name, run.restarts
    if not (run.ctx.is_resumable and (callers := restarts.custom_callers(name))):
        return False, ""
    given = restarts.inputs.take(agent, callers, run.ctx.session)
    if not restarts.paths[name][-2][1]:  # A built-in parent records its own position.
        return False, ""
    restarts.inputs.unrecorded[name] = given.whole
    finished = run.progress.ends[name] if run.ctx.end_of_agents.get(name) else 0
    is_waiting = any(run.is_below(each.owner, name) for each in run.history.calls() if each.is_open or each.is_unused)
    if is_waiting and run.lists_own_steps:  # `Progress` has none then: earlier releases ended an agent that waited.
        finished = restarts.turns_of(name)[1]
    if finished <= 0:
        return False, ""
    number, is_certain = _find(run, agent, given, finished, is_waiting=is_waiting)
    if number is None:
        return False, f"{callers[-1]} started again and gave {name} other input than in its finished turns: {_ADVICE}"
    if not is_certain and (prompt := await _next_prompt(run, agent, context, number)):
        number, is_certain = _find_by_prompt(run, agent, given, prompt, number, finished)
    if number < finished and not is_certain:
        warn(run, f"skips a finished turn of {name}, although its parent may have meant another turn", _ADVICE)
    restarts.pass_turns(name, number)
    if number < finished:
        run.progress.ends[name] = max(run.progress.ends[name] - number - 1, 0)
        return True, ""
    _forget_ends(run, agent)
    return False, ""


def _forget_ends(run: Run, agent: BaseAgent) -> None:
    """Let an agent run. In a new turn, the agents below it run too."""
    for each in [agent] if agent.name in run.progress.states else descendants([agent]):
        if run.progress.ends[each.name] > 0:
            del run.progress.ends[each.name]
            run.ctx.end_of_agents.pop(each.name, None)


def _may_run_again(run: Run, agent: BaseAgent) -> bool:
    """Earlier releases ran a finished agent again, and custom agents may rely on that. They had no stages."""
    return not run.is_strict and not any(hasattr(each, "action") for each in descendants([agent]))


def _find(run: Run, agent: BaseAgent, given: Input, finished: int, *, is_waiting: bool) -> tuple[int | None, bool]:
    """Return the turn's number, counted from the next one, and whether the input settles it.

    `finished` stands for the unfinished turn or a new one.
    """
    name, restarts = agent.name, run.restarts
    turns, is_on_the_way, is_kept = restarts.turns_of(name)[0], restarts.is_on_the_way(name), name in restarts.kept
    equal = [number for number in range(finished + 1) if turns.get(number) == given.whole]
    fitting = [number for number in range(finished + 1) if given.fits(turns.get(number))]
    if run.is_strict and not is_kept and fitting:  # The caller has declared that the code starts from the top.
        return fitting[0], True
    if is_waiting and finished in equal:
        return finished, len(equal) == 1
    if equal:
        number = equal[0]
    elif is_kept or (_may_run_again(run, agent) and not is_on_the_way):
        return finished, True
    elif fitting or (is_on_the_way and len(turns) <= 1):
        number = min(fitting, default=0)
    else:  # With "rerun", the steps of the passed turns roll the saga back.
        return (finished if run.is_strict or is_waiting or _may_run_again(run, agent) else None), True
    is_only = sum(map(given.fits, turns.values())) == 1 and (is_on_the_way or len(turns) > 1)
    return number, number == finished or is_only


async def _next_prompt(run: Run, agent: BaseAgent, context: Context, number: int) -> set[str] | None:
    """Preview the prompt, if turn `number` has recorded one to compare it with."""
    if not builds_prompt(agent) or number not in run.restarts.prompts_of(agent.name):
        return None
    token = CURRENT.set(None)  # A callback must add no step to a turn that may be skipped.
    try:
        return await preview(agent, context.get_invocation_context())
    finally:
        CURRENT.reset(token)


def _find_by_prompt(
    run: Run, agent: BaseAgent, given: Input, prompt: set[str], guess: int, finished: int
) -> tuple[int, bool]:
    """Check the turn that `_find` has guessed, and return as it does."""
    name, restarts = agent.name, run.restarts
    turns, prompts = restarts.turns_of(name)[0], restarts.prompts_of(name)
    equal = [number for number, each in prompts.items() if prompt <= each and given.fits(turns.get(number))]
    if ahead := [number for number in equal if 0 <= number <= finished]:
        return (guess if guess in ahead else ahead[0]), len(equal) == 1 < len(prompts)
    is_new = name in restarts.kept or (_may_run_again(run, agent) and not restarts.is_on_the_way(name))
    return (finished if is_new else guess), is_new
