"""The sequential, parallel and loop agents between a custom agent and a sequence.

A *turn* is one run of such a group. After a restart, a group that had ended starts a new turn. An unfinished one
continues where it stopped, whatever item the custom agent has given it, and so may skip the sequence.

If no input shows that a group has done so, the sequence skips an ended saga and sets `saga_unproven`.
"""

from __future__ import annotations

from itertools import dropwhile, takewhile
from typing import TYPE_CHECKING

from amends.adk._internals import is_custom, is_loop
from amends.adk._records.history import USER, Record, ancestors

if TYPE_CHECKING:
    from google.adk.agents.base_agent import BaseAgent
    from google.adk.events import Event


class Groups:
    """Reads the groups' turns from an invocation's events.

    Attributes:
        agents: The groups, innermost first.
    """

    def __init__(self, sequence: BaseAgent, events: list[Event]) -> None:
        parents = list(ancestors(sequence))
        self.agents: list[BaseAgent] = []
        if any(map(is_custom, parents)):
            self.agents = list(takewhile(lambda parent: not is_custom(parent), parents))
        self._events = events
        self._loops = [agent for agent in self.agents if is_loop(agent)]
        groups_with_child = zip(self.agents, [sequence, *self.agents], strict=False)
        self._has_later = any(group.sub_agents[-1].name != child.name for group, child in groups_with_child)
        """Whether a group has an agent that comes after the sequence."""

    def _since(self, record: Record) -> list[Event]:
        return list(dropwhile(lambda event: event.id != record.start.id, self._events))

    def loop_turns(self) -> int:
        """Return how often the outermost loop has ended."""
        return sum(1 for event in self._events if _ends(self._loops, event))

    def is_looping(self, record: Record) -> bool:
        """Return whether the outermost loop is still in the turn that began a saga."""
        return bool(self._loops) and not any(_ends(self._loops, event) for event in self._since(record))

    def count_in_turn(self, record: Record, later: list[Record]) -> int:
        """Return how many of the `later` sagas began in the same turn of the outermost loop."""
        turn = takewhile(lambda event: not _ends(self._loops, event), self._since(record))
        event_ids = {event.id for event in turn}
        return sum(1 for saga in later if saga.start.id in event_ids)

    def may_have_skipped(self, record: Record) -> bool:
        """Return whether this run may have ended a turn that had passed the sequence. No event marks a run's start."""
        recent = takewhile(lambda event: event.author != USER, reversed(self._since(record)))
        return self._has_later and any(_ends(self.agents, event) for event in recent)

    def restart_in_turn(self, record: Record, callers: set[str]) -> list[Event]:
        """Return what the user and the `callers` wrote after a saga's outcome, and before the end of its turn."""
        later = dropwhile(lambda event: event is not record.decision, self._since(record))
        turn = takewhile(lambda event: not _ends(self.agents, event), later)
        return [event for event in turn if event.author in {USER, *callers}]


def _ends(agents: list[BaseAgent], event: Event) -> bool:
    """Return whether an event ends the outermost of these agents."""
    return bool(agents and event.author == agents[-1].name and event.actions.end_of_agent)
