"""Keeps an agent that ADK runs again from its start from committing two different choices.

A resume restarts each unfinished custom agent, and the `before_agent_callback` of any unfinished agent. That code may
skip an earlier step because the step is done, or because it now chooses another. The step counts as done if the code
requests it, keeps it, runs its sub-agent again, reads state that it stored after the step, or first goes on to
something that followed the step in the earlier run. Otherwise the saga rolls back before a new step is sent, so that no
further crash can hide the second choice.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING

from google.adk.agents.llm_agent import LlmAgent
from google.adk.agents.parallel_agent import ParallelAgent  # pyright: ignore[reportDeprecated] - pipelines still use it

from amends.adk._history import OWN_STEPS, STEP, ancestors, descendants
from amends.adk._steps import call_digest, call_of
from amends.adk._values import canonical

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence

    from google.adk.agents.base_agent import BaseAgent
    from google.adk.events import Event

IN_DOUBT = "amends.in_doubt"
"""On a restarted agent's event that overwrites its earlier state: the steps that it had skipped until then."""

AGENT_STATE = "amends.agent_state"
"""Stands for an agent's `agent_state` among the keys of the session's state."""

_Choice = tuple[str, str]
"""An agent, and the sub-agent that its code chose, or "" for a step of its own."""


@dataclass(slots=True)
class _Earlier:
    """A step of an earlier run."""

    position: int
    """The number of the event that recorded it."""
    choices: set[_Choice]
    """The choices that led to the step, and that this run has not made again."""
    in_doubt: bool = False


def is_custom(agent: BaseAgent) -> bool:
    """Return whether the user's code decides which sub-agents run."""
    is_built_in = type(agent).__module__.startswith(("google.adk.", "amends.adk."))
    return not is_built_in and not isinstance(agent, LlmAgent | ParallelAgent)  # pyright: ignore[reportDeprecated] - see the import


class Restarts:
    """The steps of earlier runs that restarted code has skipped so far."""

    def __init__(self) -> None:
        self._steps: list[str] = []
        self._earlier: dict[str, _Earlier] = {}
        self._first: dict[_Choice, int] = {}
        self._written: dict[tuple[str, str], object] = {}
        self._stored_at: dict[tuple[str, str], int] = {}
        """The number of the last event in which an agent, or one below it, stored a key."""

    def load(self, agents: Sequence[BaseAgent], events: Sequence[Event], steps: list[str], effects: list[str]) -> None:
        """Read the earlier runs. `steps` are all their steps, oldest first, and `effects` those with an effect."""
        self._steps, by_name = steps, {each.name: each for each in descendants(agents)}
        for position, event in enumerate(events):
            if (agent := by_name.get(event.author)) is None:
                continue
            metadata, delta = event.custom_metadata or {}, event.actions.state_delta
            calls = {call_digest(event.id, each.id) for each in event.get_function_calls()}
            added = [name for name in effects if name == metadata.get(STEP) or (calls and call_of(name) in calls)]
            for name, owner in (dict.fromkeys(added) | delta.get(OWN_STEPS, {})).items():
                choices = _path(by_name[owner], by_name) | {(owner, "")} if owner in by_name else _path(agent, by_name)
                self._earlier.setdefault(name, _Earlier(position, choices if name in effects else set()))
            for name in metadata.get(IN_DOUBT, ()):
                self._earlier[name].in_doubt = True
            self._first = dict.fromkeys(_path(agent, by_name), position) | self._first
            self._written |= {(agent.name, key): value for key, value in delta.items() if key != OWN_STEPS}
            keys = delta.keys() - {OWN_STEPS}
            self._stored_at |= {(each.name, key): position for each in (agent, *ancestors(agent)) for key in keys}
            if event.actions.agent_state is not None:
                self._stored_at[agent.name, AGENT_STATE] = position
            if event.actions.end_of_agent or event.actions.agent_state is not None:
                self._finish(agent, has_ended=bool(event.actions.end_of_agent))

    def _finish(self, agent: BaseAgent, *, has_ended: bool) -> None:
        """Forget the choices below an agent that has recorded its progress, because a resume does not repeat them."""
        below = {each.name for each in descendants(agent.sub_agents)}

        def is_open(choice: _Choice) -> bool:
            return below.isdisjoint(choice) and not (has_ended and choice[0] == agent.name)

        self._first = {choice: position for choice, position in self._first.items() if is_open(choice)}
        for each in self._earlier.values():
            each.choices = set(filter(is_open, each.choices))

    def enter(self, agent: BaseAgent) -> None:
        """Note that an agent's parent runs it."""
        parent = next((each.name for each in ancestors(agent)), "")
        for each in self._earlier.values():
            each.choices.discard((parent, agent.name))
        self._pass({parent}, lambda _, position: position < self._first.get((parent, agent.name), 0))

    def request(self, name: str, agents: Container[str]) -> str:
        """Note a step that is requested under these agents. Return a reason if it may replace a skipped one."""
        if name not in self._steps:
            return self._reason(agents, list(self._skipped(agents)))
        self.keep(name)
        before = self._steps[: self._steps.index(name)]
        recorded = self._earlier[name].position if name in self._earlier else math.inf
        self._pass(agents, lambda step, position: step in before and position < recorded)
        return ""

    def keep(self, name: str) -> None:
        if name in self._earlier:
            self._earlier[name].choices.clear()

    @property
    def has_skipped(self) -> bool:
        return any(each.choices for each in self._earlier.values())

    def read(self, agent: str, key: str) -> None:
        """Note that an agent's code reads a key. It then knows of the steps that came before the value."""
        self._pass({agent}, lambda _, position: position <= self._stored_at.get((agent, key), -1))

    def observe(self, event: Event) -> None:
        """Doubt the skipped steps of an agent that overwrites its own state, which may have held its choice."""
        skipped = self._skipped({event.author})
        changes = ((event.author, key, value) for key, value in event.actions.state_delta.items() if skipped)
        if any(canonical(self._written.get((name, key), value)) != canonical(value) for name, key, value in changes):
            event.custom_metadata = {**(event.custom_metadata or {}), IN_DOUBT: list(skipped)}
            for each in skipped.values():
                each.in_doubt = True

    def end(self, agent: BaseAgent) -> str:
        """Return a reason if an agent ends without a step that is in doubt."""
        return self._reason({agent.name}, [name for name, each in self._skipped({agent.name}).items() if each.in_doubt])

    def _skipped(self, agents: Container[str]) -> dict[str, _Earlier]:
        return {name: each for name, each in self._earlier.items() if any(by in agents for by, _ in each.choices)}

    def _pass(self, agents: Container[str], is_before: Callable[[str, int], bool]) -> None:
        for name, each in self._skipped(agents).items():
            if not each.in_doubt and is_before(name, each.position):
                each.choices.clear()

    def _reason(self, agents: Container[str], steps: list[str]) -> str:
        if not steps:
            return ""
        agent = min(by for by, _ in self._earlier[steps[0]].choices if by in agents)
        return (
            f"{agent} started again and may have chosen differently. Code that skips finished work must read its "
            f"progress from the state, or call current_saga().keep(). It skipped: {', '.join(steps)}"
        )


def _path(agent: BaseAgent, inside: Container[str]) -> set[_Choice]:
    """Return the choices of the sequence's custom agents that lead to an agent."""
    pairs = pairwise([agent, *ancestors(agent)])
    return {(parent.name, child.name) for child, parent in pairs if parent.name in inside and is_custom(parent)}
