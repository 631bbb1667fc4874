"""Decides what a saga may report after restarted code has had a turn's work taken for a finished turn's.

A loop that continues midway with an equal item leaves the same record as one that starts from the top, and that work
was then due again. Only `resume="rerun"` tells them apart, so without it the commit is at best unproven. Nothing here
decides which turn runs.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from amends.adk._restarts.reruns import ADVICE, MAY_BE_DUE, SAME_ITEMS, Reruns
from amends.adk._restarts.turn_inputs import Digests, Input

if TYPE_CHECKING:
    from collections.abc import Iterator


_SAME_REQUEST = "make request= return the same request again, and leave generated values to a default_factory"
_OWN_KEY = (
    "give each agent a key of its own without the temp: prefix, "
    "or yield an agent_state after each turn and continue from it"
)
_SHOW_ITEM = (
    "write each item to the state before its turn, or yield an agent_state after each turn and continue from it"
)


@dataclass(slots=True)
class Turns:
    """What this run has seen of one sub-agent."""

    parent: str = ""
    inputs: list[Digests] = field(default_factory=list[Digests])
    recorded_count: int = 0
    matched: int = 0
    """The number of the recorded turn that the latest known input fits."""
    is_declared: bool = False
    """Whether `resume="rerun"` says that the parent starts from the top."""
    is_assumed: bool = False
    """Whether a turn's work did not run, because a finished turn may have done it. If declared: a hidden item's."""
    is_from_top: bool = False
    """Whether the first input fits the first recorded turn."""
    is_alike: bool = False
    """Whether an input fits two turns, or comes out of order."""
    is_numbered: bool = False
    """Whether two inputs differ only in a position, which starts again in a shortened list."""
    is_counted: bool = False
    """Whether only an earlier run's state, such as a counter, has identified the unfinished turn."""
    has_diverged: bool = False
    """Whether the parent has returned without repeating what it had written."""
    is_varying: bool = False
    """Whether a stage's request differs on each call. It may hold an id, or take its item from a queue."""

    def add(self, given: Input, recorded: list[Digests], *, is_kept: bool) -> None:
        """Note the input of a turn that starts."""
        fitting = [number for number, turn_input in enumerate(recorded) if given.fits(turn_input)]
        self.is_from_top |= not self.inputs and 0 in fitting
        is_given_again = given.given in self.inputs
        is_out_of_order = any(number < self.matched for number in fitting)
        self.is_alike |= len(fitting) > 1 or is_given_again or is_out_of_order or (is_kept and 0 in fitting)
        others = [turn_input for turn_input in (*recorded, *self.inputs) if not given.fits(turn_input)]
        self.is_numbered |= any(map(given.fits_without_positions, others))
        self.matched = min(fitting, default=self.matched)
        self.recorded_count = len(recorded)
        self.inputs.append(given.given)


class Doubts:
    """The `Turns` of each sub-agent of a custom agent, since an agent above it last yielded an `agent_state`."""

    def __init__(self, reruns: Reruns) -> None:
        self.of: defaultdict[str, Turns] = defaultdict(Turns)
        self.lost_outputs: set[tuple[str, str]] = set()
        """Each agent and state key whose value from an earlier run was missing when code could read it."""
        self.overwritten: dict[str, tuple[str, str | None]] = {}
        """The agent and the branch of each key that shows a turn's value although other code has changed it since."""
        self._reruns = reruns

    def leave(self, parent: str, *, has_repeated_state: bool) -> None:
        """Note that a custom agent has returned with no question open."""
        for name, turns in self.of.items():
            if turns.parent != parent or not turns.is_from_top:
                continue
            if turns.is_declared:
                turns.has_diverged = len(turns.inputs) < turns.recorded_count and self._reruns.has_steps(name)
            else:
                turns.has_diverged = not has_repeated_state

    def problems(self) -> Iterator[tuple[str, bool]]:
        """Yield each doubt with its fix, and whether it rolls the saga back. Otherwise the commit is unproven."""
        for problem in self._lost_results():
            yield problem, False
        for name, turns in self.of.items():
            start = f"{turns.parent} started again, and {name}"
            is_unclear = turns.is_alike or turns.is_numbered
            if turns.is_varying:
                yield f"{start} built another request than in its earlier turn: {_SAME_REQUEST}", turns.is_alike
            if name in self._reruns.reordered and is_unclear:
                yield f"{start} repeats the work of a turn that was skipped as finished: {SAME_ITEMS}", True
            if turns.is_counted and name in self._reruns.equal_work:
                yield f"{start} ran an earlier turn's request again: {ADVICE}", False
            if turns.is_declared and turns.has_diverged:
                yield f"{start} took fewer turns than before: {SAME_ITEMS}", True
            elif turns.is_declared:
                if turns.is_assumed and is_unclear and self._loop_has_steps(turns.parent):
                    yield f"{start} skipped a turn whose item only code knows: {_SHOW_ITEM}", False
            elif turns.is_assumed or name in self._reruns.reused:
                is_likely = name in self._reruns.equal_work and (is_unclear or turns.has_diverged)
                yield f"{start} {MAY_BE_DUE}", is_likely

    def _lost_results(self) -> Iterator[str]:
        for name, key in sorted(self.lost_outputs):
            yield f"code started again, and the state key {key!r} lacks the value that {name} wrote: {_OWN_KEY}"

    def _loop_has_steps(self, parent: str) -> bool:
        looped = (name for name, turns in self.of.items() if turns.parent == parent and len(turns.inputs) > 1)
        return any(map(self._reruns.has_steps, looped))
