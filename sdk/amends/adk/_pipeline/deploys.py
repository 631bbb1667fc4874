"""Detects a deploy that has changed the agents of an open saga.

ADK and the sequence record progress by agent name. A renamed agent would repeat its work, and an agent that has taken a
finished one's name or place would never run. The first event of a saga therefore lists its agents.
"""

from __future__ import annotations

from contextlib import suppress
from types import FunctionType
from typing import TYPE_CHECKING, NamedTuple

from amends.adk._actions.stage import SagaStage
from amends.adk._records.keys import LAYOUT
from amends.adk._records.steps import digest

if TYPE_CHECKING:
    from collections.abc import Sequence

    from google.adk.agents.base_agent import BaseAgent

    from amends.adk._run import Run


class _Entry(NamedTuple):
    path: str
    method: str
    source: str
    """The digest of where a stage takes its input from. Empty if the user has named the stage."""

    @property
    def name(self) -> str:
        return self.path.rpartition("/")[2]

    @property
    def top(self) -> str:
        return self.path.partition("/")[0]


def layout_of(agents: Sequence[BaseAgent], parent: str = "") -> list[list[str]]:
    """Return the `LAYOUT` metadata: the fields of an `_Entry` for each agent, in order."""
    rows: list[list[str]] = []
    for agent in agents:
        path = parent + agent.name
        if isinstance(agent, SagaStage):
            rows.append([path, agent.action.method.full_name, _source(agent)])
        else:
            rows.append([path, "", ""])
        rows += layout_of(agent.sub_agents, f"{path}/")
    return rows


def _source(stage: SagaStage) -> str:
    if not stage.is_named_by_step:
        return ""
    function = stage.request
    values = list[object]()
    if isinstance(function, FunctionType):
        code = function.__code__
        values += [code.co_name, *code.co_names, *code.co_consts, *(function.__defaults__ or ())]
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # It has no value yet.
                values.append(cell.cell_contents)
    texts = (value for value in values if isinstance(value, str))
    return digest(stage.input_key, stage.output_key, *texts)[:8]


def changed_layout(run: Run) -> str:
    """Return a reason if the recorded progress no longer fits the agents."""
    old = [_Entry(*row) for row in (run.history.first.custom_metadata or {}).get(LAYOUT, ())]
    new = [_Entry(*row) for row in layout_of(run.agents)]
    if old == new:
        return ""
    events = run.history.events()
    states = [event.actions.agent_state or {} for event in events if event.author == run.sequence.name]
    finished = {name for state in states for name in state.get("finished", ())}
    begun = finished | {event.author for event in events}
    for entry in old:
        if entry.name not in begun:
            continue
        if _is_renumbered(entry, old, new):
            return f"the stages of {entry.method} have changed since {entry.name} began: give each stage a name="
        if _has_moved(entry.top, old, new, is_finished=entry.top in finished):
            return f"{entry.top} or an agent below it was renamed, moved or removed after it had begun"
    return ""


def _is_renumbered(stage: _Entry, old: list[_Entry], new: list[_Entry]) -> bool:
    """Return whether a stage's name may now belong to another stage of its step, because their order numbers them."""
    before = _sources_by_name(old, stage.method)
    now = _sources_by_name(new, stage.method)
    if not stage.source or stage.name not in now:
        return False
    has_other_name = now[stage.name] != stage.source and stage.source in now.values()
    return len(before) != len(now) or has_other_name


def _sources_by_name(layout: list[_Entry], method: str) -> dict[str, str]:
    """Return the `source` of each stage of a method that the user has not named."""
    return {entry.name: entry.source for entry in layout if entry.source and entry.method == method}


def _has_moved(top: str, old: list[_Entry], new: list[_Entry], *, is_finished: bool) -> bool:
    """Compare the agents at and below one of the sequence's own. New agents change no recorded progress."""
    names = {entry.name for entry in old}
    paths = {entry.path for entry in old}
    before = [(entry.path, entry.method) for entry in old if entry.top == top]
    now = [(entry.path, entry.method) for entry in new if entry.top == top and entry.name in names]
    if before == now:
        return False
    # Finished agents can go, unless a new agent may be one of them. A stage's step may have moved past the commit.
    is_removed = is_finished and set(now) <= set(before) and all(entry.path in paths for entry in new)
    has_lost_stage = any(method for _, method in set(before) - set(now))
    return not is_removed or has_lost_stage
