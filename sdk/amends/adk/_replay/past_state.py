"""Gives restarted code the state that a skipped turn had left, in place of a later value.

A loop reads its sub-agent's `output_key` after each turn, and the session holds only the last value. A replay changes
only this run's copy of the state, and the stored values return before any turn that has work left. The exception is a
key that restarted code has written again, as with a reset: the turn's value is then stored again too.
"""

from __future__ import annotations

from copy import deepcopy
from itertools import dropwhile
from typing import TYPE_CHECKING, Any

from amends.adk._records.history import is_parallel, writes
from amends.adk._replay.own_steps import record_restored
from amends.adk._restarts.turn_inputs import value_digest

if TYPE_CHECKING:
    from collections.abc import Mapping

    from google.adk.events import Event

    from amends.adk._run import Run

_SHARED = ("user:", "app:")


async def replay(run: Run, agent: str, written: Mapping[str, Any]) -> None:
    """Show the values that a finished turn wrote."""
    replayed = run.restarts.inputs.replayed
    state = run.ctx.session.state
    for key, value in written.items():
        last = _last_change(run, key)
        if last is None or _is_repeated(run, last, key) or value_digest(state.get(key)) == value_digest(value):
            continue
        if key.startswith(_SHARED) and key not in replayed and state.get(key) != last.actions.state_delta[key]:
            continue  # Another session has changed it.
        if not (key in replayed or run.is_below(last.author, agent)):
            if not _may_repeat(run, agent, last, written):
                continue
            run.restarts.doubts.overwritten.setdefault(key, (agent, last.branch))
        replayed[key] = deepcopy(value)
        state[key] = replayed[key]
    await restore(run, agent, written)


async def restore(run: Run, agent: str, written: Mapping[str, Any]) -> None:
    """Store an agent's values again where a repeated write has replaced them. Note each value that stays lost."""
    state = run.ctx.session.state
    doubts = run.restarts.doubts
    restored = dict[str, Any]()
    for key, value in written.items():
        if value_digest(state.get(key)) == value_digest(value):
            continue
        last = _last_change(run, key)
        if last and _is_repeated(run, last, key):
            doubts.overwritten.setdefault(key, (agent, last.branch))
            run.restarts.inputs.replayed.pop(key, None)
            restored[key] = deepcopy(value)
        else:
            doubts.lost_outputs.add((agent, key))
    if restored:
        await record_restored(run, restored)


def _may_repeat(run: Run, agent: str, change: Event, written: Mapping[str, Any]) -> bool:
    """Return whether restarted code is likely to make a change again. Undeclared code may skip it by another key."""
    callers = run.restarts.custom_callers(agent)
    is_restarted = change.id in run.restarts.loaded and any(run.is_below(change.author, caller) for caller in callers)
    return is_restarted and (run.is_strict or set(run.restarts.inputs.earlier_keys()) <= written.keys())


def _is_repeated(run: Run, change: Event, key: str) -> bool:
    """Return whether this run has stored a value only because it goes through the work of an earlier run again."""
    if change.id in run.restarts.loaded:
        return False
    earlier = (write for write in _writes(run, key) if write.id in run.restarts.loaded)
    if change.author == run.sequence.name:
        return True
    return any(_author_and_digest(event, key) == _author_and_digest(change, key) for event in earlier)


def check_overwritten(run: Run, branch: str | None) -> None:
    """Note each key that showed an agent's value, if restarted code has not repeated the changes that came after it."""
    restarts = run.restarts
    doubts = run.restarts.doubts
    for key, (agent, written_branch) in list(doubts.overwritten.items()):
        if is_parallel(written_branch, branch):
            continue
        del doubts.overwritten[key]
        reached = doubts.of.keys() - set(restarts.custom_callers(agent))
        for writer in _unrepeated(run, agent, key):
            if not any(run.is_below(writer, name) for name in reached):
                doubts.lost_outputs.add((writer, key))


def _unrepeated(run: Run, agent: str, key: str) -> set[str]:
    """Return who has changed a key since an agent first wrote it, with a value that this run has not written."""
    events = _writes(run, key)
    repeated = {_author_and_digest(event, key) for event in events if event.id not in run.restarts.loaded}
    later = dropwhile(lambda event: not run.is_below(event.author, agent), events)
    return {event.author for event in later if _author_and_digest(event, key) not in repeated}


def end_replay(run: Run, branch: str | None = None) -> None:
    """Put the stored values back, except for parallel agents, and where code has assigned another value since."""
    check_overwritten(run, branch)
    replayed = run.restarts.inputs.replayed
    state = run.ctx.session.state
    for key in list(replayed):
        last = _last_change(run, key)
        if last is None or is_parallel(last.branch, branch):
            continue
        shown = replayed.pop(key)
        if state.get(key) is shown:
            state[key] = last.actions.state_delta[key]


def _writes(run: Run, key: str) -> list[Event]:
    return [event for event in run.history.events() if writes(event, key)]


def _author_and_digest(event: Event, key: str) -> tuple[str, str]:
    return event.author, value_digest(event.actions.state_delta.get(key))


def _last_change(run: Run, key: str) -> Event | None:
    if key.startswith("temp:"):
        return None
    return next((event for event in reversed(run.history.events()) if key in event.actions.state_delta), None)
