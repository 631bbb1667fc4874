"""Decides which turn of a sub-agent a restarted custom agent means: a finished one, the unfinished one or a new one.

The custom agent may start from the top or continue midway. Only the input that it gives the sub-agent shows which.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends.adk._history import descendants
from amends.adk._own_steps import warn

if TYPE_CHECKING:
    from google.adk.agents.base_agent import BaseAgent

    from amends.adk._inputs import Input
    from amends.adk._run import Run

_ADVICE = "yield an agent_state after each turn of a loop that continues midway"


def match_turn(run: Run, agent: BaseAgent) -> tuple[bool, str]:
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
    number = _find(run, agent, given, finished, is_waiting=is_waiting)
    if number is None:
        return False, f"{callers[-1]} started again and gave {name} other input than in its finished turns: {_ADVICE}"
    restarts.pass_turns(name, number)
    if number < finished:
        run.progress.ends[name] = max(run.progress.ends[name] - number - 1, 0)
        return True, ""
    for each in [agent] if name in run.progress.states else descendants([agent]):
        if run.progress.ends[each.name] > 0:
            del run.progress.ends[each.name]
            run.ctx.end_of_agents.pop(each.name, None)
    return False, ""


def _may_run_again(run: Run, agent: BaseAgent) -> bool:
    """Earlier releases ran a finished agent again, and custom agents may rely on that. They had no stages."""
    return not run.is_strict and not any(hasattr(each, "action") for each in descendants([agent]))


def _find(run: Run, agent: BaseAgent, given: Input, finished: int, *, is_waiting: bool) -> int | None:
    """Return the turn's number, counted from the next one. `finished` stands for the unfinished turn or a new one."""
    name, restarts = agent.name, run.restarts
    turns, is_on_the_way, is_kept = restarts.turns_of(name)[0], restarts.is_on_the_way(name), name in restarts.kept
    equal = [number for number in range(finished + 1) if turns.get(number) == given.whole]
    fitting = [number for number in range(finished + 1) if given.fits(turns.get(number))]
    if run.is_strict and not is_kept and fitting:  # The caller has declared that the code starts from the top.
        return fitting[0]
    if is_waiting and finished in equal:
        return finished
    if equal:
        number = equal[0]
    elif is_kept or (_may_run_again(run, agent) and not is_on_the_way):
        return finished
    elif fitting or (is_on_the_way and len(turns) <= 1):
        number = min(fitting, default=0)
    else:  # With "rerun", the steps of the passed turns roll the saga back.
        return finished if run.is_strict or is_waiting or _may_run_again(run, agent) else None
    is_only = sum(map(given.fits, turns.values())) == 1 and (is_on_the_way or len(turns) > 1)
    if number < finished and not is_only:
        warn(run, f"skips a finished turn of {name}, although its parent may have meant another turn", _ADVICE)
    return number
