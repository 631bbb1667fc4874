"""Finds the steps of earlier runs that restarted code has skipped.

A resume restarts each unfinished custom agent and tool, and the `before_agent_callback` of any unfinished agent. That
code accepts an earlier step if it requests it, keeps it, runs the sub-agent's turn that added it, or continues from a
later point of its record. It may skip a step because the step is done, or because it now chooses another.
`resume="rerun"` rolls back in both cases. `resume=True` rolls back if the code has visibly left its recorded path, and
otherwise commits as unproven.

The skipped steps are judged before the session records that their code has finished, so that no crash can hide them.

Code has left its path if it follows a model's different answer to the same input, skips a step whose result it never
got, leaves a sub-agent with a step unfinished, or adds a step before it returns to its earlier path.

Running the step's sub-agent again counts even if that agent is not in `sub_agents`. After an `agent_state`, the
sub-agents start afresh. The turns of a kept sub-agent are judged as with `resume=True`. Only with `resume=True` may the
code also accept a step by returning to where it stopped, without a new step or a changed state value.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

from amends.adk._internals import is_custom, is_under_call
from amends.adk._records import keys
from amends.adk._records.history import ancestors, descendants, text_of, writes
from amends.adk._records.steps import call_digest, call_of
from amends.adk._restarts.ambiguous_turns import Doubts
from amends.adk._restarts.reruns import Reruns
from amends.adk._restarts.turn_inputs import Digests, Inputs, changes_in

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from google.adk.agents.base_agent import BaseAgent
    from google.adk.events import Event

Path = tuple[tuple[str, bool], ...]
"""The agents that lead to an agent, outermost first and ending with it. Each has its name and whether it is custom."""

_UNSTORED = object()
"""Stands for the value of a `temp:` key, which no session stores."""
_NO_TURN = -1
# Points in a custom agent's record, beside the numbers of its sub-agents' turns: its latest write of each kind.
_AGENT_STATE = -1
_SESSION_STATE = -2


class _Choice(NamedTuple):
    by: str
    """An agent or a tool call, or "" for other code."""
    child: str = ""
    """The sub-agent that it ran, or "" for a step of its own."""
    turn: int = 0
    """How often the sub-agent had ended before. `_NO_TURN` if a resume does not repeat that turn."""


@dataclass(slots=True)
class _Earlier:
    """A step of an earlier run."""

    position: int
    """The number of the event that recorded it."""
    path: Path
    choices: set[_Choice]
    """The choices that led to the step, and that this run has not made again."""


def path_of(agent: BaseAgent) -> Path:
    return tuple((member.name, is_custom(member)) for member in reversed([agent, *ancestors(agent)]))


class Restarts:
    """The steps and the sub-agents' turns of earlier runs, and what this run has repeated of them.

    Attributes:
        paths: By agent. An agent outside `sub_agents` is added when it runs, or from its events.
        received: The steps whose result has reached the user's code in an earlier run.
        is_strict: See `Run.is_strict`.
        kept: The sub-agents that this run has accepted with `keep`.
        loaded: The ids of the events of earlier runs.
        supplied: The agents that had a `SUPPLIED` event in an earlier run, or have such an agent below them.
        assumptions: Why a commit would be unproven, and whether an event has recorded each.
        sent: The events of stages under custom agents that this run has not matched with a turn or a request.
    """

    def __init__(self) -> None:
        self.paths: dict[str, Path] = {}
        self.received: set[str] = set()
        self.is_strict = False
        self.kept: set[str] = set()
        self.loaded: set[str] = set()
        self.supplied: set[str] = set()
        self.sent: list[Event] = []
        self.inputs = Inputs()
        self.reruns = Reruns()
        self.doubts = Doubts(self.reruns)
        self.assumptions: dict[str, bool] = {}
        self._known: dict[tuple[str, int], list[str]] = {}
        """The steps that a custom agent knew at a point in its record, by that agent or by the sub-agent."""
        self._dropped: dict[str, list[str]] = {}
        """The steps that each custom agent had skipped when it last returned."""
        self._steps: list[str] = []
        self._earlier: dict[str, _Earlier] = {}
        self._ends: Counter[str] = Counter()
        self._unfinished: dict[str, int] = {}
        """The number of the first event of each built-in agent's unfinished turn."""
        self._to_continue: set[str] = set()
        """The built-in agents that ADK has not ended, and that this run has not reached."""
        self._turns: dict[str, dict[int, Digests]] = {}
        """The input of each recorded turn, by agent and number."""
        self._staged: dict[str, dict[int, list[Event]]] = {}
        """The events of the stages in each recorded turn, by agent and number."""
        self.events: dict[str, dict[int, list[Event]]] = {}
        """The events of each recorded turn, by agent and number."""
        self.past_events: dict[str, list[Event]] = {}
        """For each agent that is starting, the copies of earlier events that its parent gets first."""
        self.continued: dict[str, bool] = {}
        """The agents whose unfinished turn this run has reached, and whether that turn already had a final response."""
        self._outputs: dict[str, dict[int, dict[str, Any]]] = {}
        """The state changes in each recorded turn, by agent and number."""
        self._entries: Counter[str] = Counter()
        self._requested: list[tuple[_Choice, str]] = []

    def load(
        self,
        sequence: BaseAgent,
        events: Sequence[Event],
        steps: list[str],
        effects: list[str],
        agents: list[BaseAgent],
    ) -> None:
        """Read the earlier runs. `steps` are all their steps, oldest first, and `effects` those with an effect."""
        self._steps = steps
        sequence_depth = len(path_of(sequence)) - 1
        self.paths = {member.name: path_of(member)[sequence_depth:] for member in (sequence, *descendants(agents))}
        self.loaded = {event.id for event in events}
        call_paths: dict[str | None, Path] = {}
        for position, event in enumerate(events):
            metadata = event.custom_metadata or {}
            self._dropped |= metadata.get(keys.DROPPED, {})
            self.assumptions |= dict.fromkeys(metadata.get(keys.ASSUMED, ()), True)
            recorded: Path = tuple((name, custom) for name, custom in metadata.get(keys.PATH, ()))
            recorded_paths = {name: recorded[: number + 1] for number, (name, _) in enumerate(recorded)}
            self.paths = recorded_paths | self.paths
            author_path = recorded or self.paths.get(event.author)
            # The events of a tool's node record no path. Its steps belong to the turn of the model that called it.
            caller_paths = (path for call_id, path in call_paths.items() if is_under_call(event.branch, call_id))
            path = author_path or next(caller_paths, ())
            if not path:
                continue
            call_paths |= {call.id: path for call in event.get_function_calls()}
            calls = {call_digest(event.id, call.id) for call in event.get_function_calls()}
            stage_step = metadata.get(keys.STEP)
            added = [name for name in effects if name == stage_step or (calls and call_of(name) in calls)]
            listed: dict[str, str] = event.actions.state_delta.get(keys.OWN_STEPS, {})
            self.received.update(metadata.get(keys.RECEIVED, ()), listed)
            owners: dict[str, str] = dict.fromkeys(added, "") | listed | metadata.get(keys.RECEIVED, {})
            is_receipt = keys.RECEIVED in metadata
            for name, owner in owners.items():
                if name in effects:
                    self._add(name, position, self.paths.get(owner, path), owner, is_finished=not is_receipt)
            if author_path and not is_receipt:
                self._track(event, position, path)
                self.close(event)

    def add_unlisted(self, names: Iterable[str]) -> None:
        """Add steps that an earlier release left without a record of the code that requested them."""
        for name in names:
            self._earlier.setdefault(name, _Earlier(position=0, path=(), choices={_Choice(by="")}))

    def _add(self, name: str, position: int, path: Path, owner: str, *, is_finished: bool) -> None:
        owner_choices = {_Choice(owner)} if owner or not is_finished else set[_Choice]()
        turn_choices = {_Choice(by, child, self._ends[child]) for by, child in _pairs(path)}
        earlier = self._earlier.setdefault(name, _Earlier(position, path, turn_choices | owner_choices))
        if not owner_choices:  # The tool or the callback that requested the step has returned.
            earlier.choices = {choice for choice in earlier.choices if choice.child}

    def _track(self, event: Event, position: int, path: Path) -> None:
        """Count an event of an earlier run in the turns of the agents that lead to its author."""
        author = event.author
        actions = event.actions
        metadata = event.custom_metadata or {}
        is_custom_by_name = dict(path)
        self._load_turns(event, path)
        self.reruns.load(event)
        self._load_state_change(event, path)
        if is_custom_by_name.get(author):
            self.inputs.load(event)
        elif author in is_custom_by_name:
            self._unfinished.setdefault(author, position)
            self._to_continue.add(author)
        if actions.end_of_agent:
            self._to_continue.discard(author)
        is_last = keys.STEP in metadata or (text_of(event) and not event.get_function_calls())
        if actions.end_of_agent or is_last:
            self._unfinished.pop(author, None)
        if keys.REPEATED in metadata:
            self._forget_turn(author, self._ends[author])
        elif actions.end_of_agent:
            self._ends[author] += 1
        if actions.agent_state is not None:
            self._forget_below(author)
            if is_custom_by_name.get(author):
                self._known[author, _AGENT_STATE] = self._known_at(event, author)

    def _load_state_change(self, event: Event, path: Path) -> None:
        """Make an event that changes the state the latest write of each custom agent around it."""
        for name, custom in path:
            if custom and changes_in(event):
                self._known[name, _SESSION_STATE] = self._known_at(event, name)

    def _forget_turn(self, agent: str, number: int) -> None:
        self._turns.get(agent, {}).pop(number, None)
        self._staged.get(agent, {}).pop(number, None)
        self._outputs.get(agent, {}).pop(number, None)
        self.events.get(agent, {}).pop(number, None)

    def _forget_below(self, agent: str) -> None:
        """Drop the turns below an agent that has recorded its position. As in `Progress`, they start afresh."""
        below = {name for name, path in self.paths.items() if name != agent and agent in dict(path)}
        self._to_continue -= below
        self._known = {(name, point): steps for (name, point), steps in self._known.items() if name not in below}
        parents = {agent, *below}
        # Only a stage's nearest custom agent counts.
        self.sent = [event for event in self.sent if parents.isdisjoint(self.custom_callers(event.author)[-1:])]
        for name in below:
            del self._ends[name]
            self._unfinished.pop(name, None)
            self._turns.pop(name, None)
            self._staged.pop(name, None)
            self._outputs.pop(name, None)
            self.events.pop(name, None)
            self.reruns.forget(name)
        for earlier in self._earlier.values():
            earlier.choices = {
                choice._replace(turn=_NO_TURN) if choice.child in below else choice for choice in earlier.choices
            }

    def _load_turns(self, event: Event, path: Path) -> None:
        """Read what an event says about the inputs, the stages and the outputs of the turns around it."""
        metadata = event.custom_metadata or {}
        for name, digests in metadata.get(keys.INPUTS, {}).items():
            number = self._ends[name]
            turns = self._turns.setdefault(name, {})
            if number not in turns:
                turns[number] = digests
                self._known[name, number] = self._known_at(event, self._next_turn(name).by)
        children = custom_children(path)
        if keys.STEP in metadata and children:
            self.sent.append(event)
            for name in children:
                self._staged.setdefault(name, {}).setdefault(self._ends[name], []).append(event)
        delta = event.actions.state_delta
        stored = {key: value for key, value in delta.items() if key != keys.OWN_STEPS and writes(event, key)}
        unstored = {key: _UNSTORED for key in metadata.get(keys.TEMPORARY, ()) if key != keys.LOOP_EXIT}
        changes = unstored | stored
        for name in children:
            if self._turns.get(name):
                latest = max(self._turns[name])  # An `after_agent_callback` writes after the end.
                self._outputs.setdefault(name, {}).setdefault(latest, {}).update(changes)
                self.events.setdefault(name, {}).setdefault(latest, []).append(event)
        if keys.SUPPLIED in metadata:
            self.supplied.update(dict(path))

    def _known_at(self, event: Event, agent: str) -> list[str]:
        """Return the steps at or below an agent that the event's run had accepted by then."""
        unaccepted = (event.custom_metadata or {}).get(keys.UNACCEPTED, ())
        return [
            name for name, earlier in self._earlier.items() if agent in dict(earlier.path) and name not in unaccepted
        ]

    def continue_at(self, agent: str, point: int = _AGENT_STATE) -> None:
        """Accept the steps before a sub-agent's recorded turn, or before a custom agent's latest write."""
        outer = self.custom_callers(agent)
        if point >= 0:  # The point is a turn, so the agent's parent is the one that continues.
            outer = outer[:-1]
        for name in self._known.get((agent, point), ()):
            earlier = self._earlier[name]
            earlier.choices = {choice for choice in earlier.choices if choice.by in outer}

    def rejoin(self, agent: str) -> None:
        """Note that a custom agent has reached the point where it stopped.

        If it has made no other choice on its way, its state still describes the steps that came before that state.
        """
        has_new_step = any(choice.by == agent and step not in self._steps for choice, step in self._requested)
        if not (self.is_strict or has_new_step or self.inputs.has_overwritten(agent)):
            self.continue_at(agent, _SESSION_STATE)

    def unaccepted(self) -> list[str]:
        return [name for name, earlier in self._earlier.items() if earlier.choices]

    def close(self, event: Event | None) -> tuple[list[str], str]:
        """Settle the choices that no resume repeats after this event. None stands for the commit.

        Returns:
            The steps that those choices have skipped, and a reason if one of them belongs to an unfinished sub-agent.
        """

        def is_closed(choice: _Choice, step: _Earlier) -> bool:
            if event is None:
                return True
            is_custom_by_name = dict(self.paths.get(choice.by, step.path))
            if event.author not in is_custom_by_name:
                return False
            if event.actions.end_of_agent:
                return True
            is_built_in_above = event.author != choice.by and not is_custom_by_name[event.author]
            return is_built_in_above and event.actions.agent_state is not None

        skipped = list[str]()
        reason = ""
        for name, step in self._earlier.items():
            closed = {choice for choice in step.choices if is_closed(choice, step)}
            step.choices -= closed
            if closed:
                skipped.append(name)
            for by, child, turn in sorted(closed):
                if child in self._unfinished and turn == self._ends[child]:
                    reason = f"{by} started again and left {child} unfinished"
        if reason:
            reason = f"{reason}. It skipped: {', '.join(skipped)}"
        return skipped, reason

    def custom_callers(self, agent: str) -> list[str]:
        """Return the custom agents that lead to an agent, outermost first."""
        return [name for name, custom in self.paths.get(agent, ())[:-1] if custom]

    def is_on_the_way(self, agent: str) -> bool:
        """Return whether an agent's parent has yet to reach another sub-agent that it left unfinished."""
        parent = self._next_turn(agent).by
        unreached_paths = (dict(self.paths[name]) for name in self._to_continue)
        return any(parent in path and agent not in path for path in unreached_paths)

    def turns_of(self, agent: str) -> tuple[dict[int, Digests], int]:
        """Return the inputs of an agent's recorded turns, and how many finished ones this run has not reached.

        The turns are numbered from the next one, so those that this run has passed are negative.
        """
        entries = self._entries[agent]
        turns = {number - entries: turn for number, turn in self._turns.get(agent, {}).items()}
        return turns, self._ends[agent] - entries

    def inputs_of(self, agent: str) -> list[Digests]:
        """Return the inputs of an agent's recorded turns, without that of an interrupted rerun."""
        interrupted = self._ends[agent] if agent in self.reruns.interrupted else None
        return [turn for number, turn in self._turns.get(agent, {}).items() if number != interrupted]

    def stages_in(self, agent: str, number: int) -> list[Event]:
        """Return the events of the stages in a recorded turn, numbered as in `turns_of`."""
        return self._staged.get(agent, {}).get(number + self._entries[agent], [])

    def outputs_of(self, agent: str, number: int) -> dict[str, Any]:
        """Return the state changes of a recorded turn, numbered as in `turns_of`."""
        return self._outputs.get(agent, {}).get(number + self._entries[agent], {})

    def events_of(self, agent: str, number: int) -> list[Event]:
        """Return the events of a recorded turn, numbered as in `turns_of`."""
        return self.events.get(agent, {}).get(number + self._entries[agent], [])

    def take_turn(self, agent: str, number: int) -> None:
        """Remove a recorded turn, so that no later one matches it."""
        taken = {stage.id for stage in self.stages_in(agent, number)}
        self.sent = [event for event in self.sent if event.id not in taken]
        del self._turns[agent][number + self._entries[agent]]

    def pass_turns(self, agent: str, count: int) -> None:
        """Leave finished turns unaccepted."""
        entries = self._entries[agent]
        target = min(entries + count, self._ends[agent])
        self._entries[agent] = max(entries, target)

    def _next_turn(self, agent: str) -> _Choice:
        by = next((by for by, child in _pairs(self.paths[agent]) if child == agent), "")
        return _Choice(by, agent, self._entries[agent])

    def enter(self, agent: str) -> str:
        """Note that an agent starts. Return a reason if its parent comes back to it from another branch."""
        choice = self._next_turn(agent)
        self._entries[agent] += 1
        if agent in self._to_continue and not self._ends[agent]:
            self.rejoin(choice.by)
        if choice.turn >= self._ends[agent]:
            self._to_continue.discard(agent)
        for earlier in self._earlier.values():
            earlier.choices.discard(choice)
        unfinished_starts = [position for name, position in self._unfinished.items() if agent in dict(self.paths[name])]
        if not (unfinished_starts and choice.by and choice.turn == self._ends[agent]):
            return ""

        def is_later(step: str) -> bool:
            return step not in self._earlier or self._earlier[step].position > min(unfinished_starts)

        return self._detour(choice, is_later)

    def request(self, name: str, path: Path, owner: str) -> str:
        """Note a step that `owner` requests. Return a reason if code comes back to it from another branch."""
        self.keep(name)
        choices = [_Choice(by, child) for by, child in _pairs(path)]
        if owner:
            choices.append(_Choice(owner))
        reason = ""
        was_interrupted = name in self._steps[-1:] and name not in self._earlier
        if was_interrupted:
            for choice in choices:
                self.rejoin(choice.by)
        if name in self._steps:
            before = self._steps[: self._steps.index(name) + 1]
            detours = (self._detour(choice, is_later=lambda step: step not in before) for choice in choices)
            reason = next(filter(None, detours), "")
        elif self._is_built_in(owner) and owner in self._unfinished:
            reason = self._reason(owner)  # The agent of this `before_agent_callback` is about to continue.
        self._requested += [(choice, name) for choice in choices]
        return reason

    def _is_built_in(self, name: str) -> bool:
        """Return whether a name belongs to a known agent that is not custom."""
        is_custom_by_name = dict(self.paths.get(name, ()))
        return name in is_custom_by_name and not is_custom_by_name[name]

    def keep(self, name: str) -> None:
        if name in self._earlier:
            self._earlier[name].choices.clear()

    def steps_of(self, agent: str) -> list[str]:
        """Return the steps of an agent and those below it, without the ones that they have skipped themselves."""
        dropped = {name for names in self._dropped.values() for name in names}
        return [name for name, earlier in self._earlier.items() if agent in dict(earlier.path) and name not in dropped]

    def leave(self, agent: str) -> list[str] | None:
        """Note that a custom agent has returned. Return its skipped steps, or None if they are already recorded."""
        before = self._dropped.get(agent, [])
        self._dropped[agent] = self.skipped_by(agent)
        return None if before == self._dropped[agent] else self._dropped[agent]

    def skipped_by(self, by: str) -> list[str]:
        return [name for name, earlier in self._earlier.items() if any(choice.by == by for choice in earlier.choices)]

    def _detour(self, choice: _Choice, is_later: Callable[[str], bool]) -> str:
        """Return a reason if code has skipped a step and requested a later one before it returned to this choice."""
        others = (
            step
            for requested, step in self._requested
            if requested.by == choice.by and (requested.child != choice.child or not requested.child)
        )
        return self._reason(choice.by, is_later) if any(map(is_later, others)) else ""

    def _reason(self, by: str, is_later: Callable[[str], bool] = lambda _: False) -> str:
        """Return a reason if `by` has skipped a step for which `is_later` is false."""
        steps = [name for name in self.skipped_by(by) if not is_later(name)]
        who = by if by in self.paths else "a tool"
        return f"{who} started again and took another branch. It skipped: {', '.join(steps)}" if steps else ""


def custom_children(path: Path) -> list[str]:
    """Return the agents on a path that a custom agent has run."""
    return [child for _, child in _pairs(path)]


def _pairs(path: Path) -> list[tuple[str, str]]:
    """Return each custom agent on a path, with the sub-agent that it ran."""
    return [(parent, child) for (parent, custom), (child, _) in pairwise(path) if custom]
