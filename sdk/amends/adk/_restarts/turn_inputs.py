"""Describes what custom agents give a sub-agent, so that a resume can tell its turns apart.

An input maps each state key that those agents wrote, their texts since the sub-agent's previous turn, and the
constant instructions to a digest. The first event of a turn stores it.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from google.adk.auth.auth_credential import AuthCredential

from amends.adk._payloads.values import canonical
from amends.adk._records.history import descendants, text_of
from amends.adk._records.keys import OWN_STEPS, RESTORED, TEMPORARY
from amends.adk._records.steps import digest

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from google.adk.agents.base_agent import BaseAgent
    from google.adk.events import Event
    from google.adk.sessions import Session

Digests = dict[str, str]
TEXT = "amends:text"
"""Stands for the last text of the agents above a sequence, beside the state keys."""
_POSITION = re.compile(r"(?<!\d)0*\d(?!\d)")
"""A number below 10. Each run of a loop numbers its first turns with these, however long its list is."""


@dataclass(frozen=True, slots=True)
class Input:
    whole: Digests
    given: Digests
    """The part that this run has produced. The rest is state that an earlier run wrote."""

    def fits(self, recorded: Digests | None) -> bool:
        """Return whether a recorded turn got everything that this run has given."""
        return recorded is not None and self.given.items() <= recorded.items()

    def new_keys(self, recorded: Collection[Digests]) -> list[str]:
        """Return the keys whose values no recorded turn had."""
        return [key for key, value in self.given.items() if all(inputs.get(key) != value for inputs in recorded)]

    def as_recorded(self, recorded: Collection[Digests]) -> Input | None:
        """Replace the new values, such as a time, by those of a recorded turn, if the other values identify one."""
        keys = self.new_keys(recorded)
        known_part = Input(self.whole, {key: value for key, value in self.given.items() if key not in keys})
        fitting = [turn for turn in recorded if known_part.fits(turn)]
        is_identified = len(fitting) == 1 and len(recorded) > 1
        if not (keys and is_identified):
            return None
        [turn] = fitting
        if any(key not in turn for key in keys):
            return None
        old = {key: turn[key] for key in keys}
        return Input(self.whole | old, self.given | old)

    def fits_without_positions(self, other: Digests) -> bool:
        """Return whether another turn got everything that this run has given, except for small numbers."""
        patterns = ((key, _pattern(value)) for key, value in self.given.items())
        return all(not pattern or pattern == _pattern(other.get(key, "")) for key, pattern in patterns)


class Inputs:
    """What each custom agent has written and said.

    Attributes:
        unrecorded: The inputs of the turns that have no event yet, by agent.
        replayed: The state values that this run shows in place of the stored ones. They are no input.
    """

    def __init__(self) -> None:
        self.unrecorded: dict[str, Digests] = {}
        self.replayed: dict[str, object] = {}
        self._earlier: defaultdict[str, Digests] = defaultdict(dict)
        self._written: defaultdict[str, Digests] = defaultdict(dict)
        self._changes: defaultdict[str, set[tuple[str, str]]] = defaultdict(set)
        self._texts: defaultdict[str, list[str]] = defaultdict(list)
        self._heard: defaultdict[str, dict[str, int]] = defaultdict(dict)
        """How many of a custom agent's texts came before each sub-agent's latest turn."""
        self._initial: dict[str, Digests] = {}
        """The state when this run first reached a custom agent."""

    def load(self, event: Event) -> None:
        """Read a custom agent's event of an earlier run."""
        self._earlier[event.author] |= changes_in(event)

    def observe(self, event: Event) -> None:
        """Read a custom agent's event of this run."""
        changes = changes_in(event)
        self._written[event.author] |= changes
        self._changes[event.author] |= changes.items()
        if text := text_of(event):
            self._texts[event.author].append(text)

    def start(self, agent: str, session: Session) -> None:
        """Note that a custom agent starts."""
        self._texts[agent] = []
        self._heard[agent] = {}
        if agent not in self._initial:
            self._initial[agent] = {key: _input_digest(value) for key, value in session.state.items()}

    def has_repeated(self, agent: str) -> bool:
        """Return whether a custom agent has written each value again that its earlier runs left in the state."""
        return self._earlier[agent].items() <= self._changes[agent]

    def has_overwritten(self, agent: str) -> bool:
        """Return whether a custom agent has replaced a value that its earlier runs left in the state."""
        return any(self._earlier[agent].get(key, value) != value for key, value in self._written[agent].items())

    def earlier_keys(self) -> list[str]:
        """Return the state keys that custom agents wrote in earlier runs and not in this one."""
        keys_by_agent = (earlier.keys() - self._written[name].keys() for name, earlier in self._earlier.items())
        return [key.removeprefix("state:") for keys in keys_by_agent for key in keys]

    def take(self, agent: BaseAgent, callers: Sequence[str], session: Session) -> Input:
        """Return the input of the turn that starts now. `callers` are the custom agents above it, outermost first."""
        earlier = Digests()
        given = Digests()
        texts = list[str]()
        for name in callers:
            earlier |= self._earlier[name]
            given |= self._written[name]
            heard_count = self._heard[name].get(agent.name, 0)
            texts += self._texts[name][heard_count:]
            self._heard[name][agent.name] = len(self._texts[name])
        given |= _without_event(session, self._initial.get(callers[0], {}), callers, self.replayed)
        if texts:
            given["text"] = _input_digest(texts)
        # Only ADK calls an instruction function, because a call can have effects.
        instructions = (getattr(descendant, "instruction", None) for descendant in descendants([agent]))
        constant_instructions = [instruction for instruction in instructions if isinstance(instruction, str)]
        given["instruction"] = _input_digest(constant_instructions)
        return Input(earlier | given, given)


def changes_in(event: Event) -> Digests:
    """Return the digests of the stored state changes that an event's author has made itself."""
    adapter_keys = {OWN_STEPS, *(event.custom_metadata or {}).get(RESTORED, ())}
    return {
        f"state:{key}": _input_digest(value)
        for key, value in event.actions.state_delta.items()
        if key not in adapter_keys and not key.startswith("temp:")
    }


def _without_event(
    session: Session, initial: Digests, callers: Sequence[str], replayed: Mapping[str, object]
) -> Digests:
    """Return the state changes that no event holds: direct assignments, and the `temp:` keys of `callers`."""
    stored = {key: value for event in session.events for key, value in event.actions.state_delta.items()}
    foreign_events = (event for event in session.events if event.author not in callers)
    foreign = {key for event in foreign_events for key in (event.custom_metadata or {}).get(TEMPORARY, ())}
    foreign |= {key for key, value in replayed.items() if session.state.get(key) is value}
    # ADK itself assigns the credential from a user's answer, and only that run has it.
    foreign |= {key for key, value in session.state.items() if isinstance(value, AuthCredential)}
    current = {key: _input_digest(value) for key, value in session.state.items() if key not in foreign}
    changed = {key: value for key, value in current.items() if value != initial.get(key)}
    return {
        f"state:{key}": value
        for key, value in changed.items()
        if key not in stored or value != _input_digest(stored[key])
    }


def value_digest(value: object) -> str:
    return digest(value_text(value))


def _input_digest(value: object) -> str:
    """Return a value's digest, a colon, and the digest of its pattern: what is left without positions, if anything."""
    text = value_text(value)
    pattern = _POSITION.sub("", json.dumps(json.loads(text), ensure_ascii=False))  # Escapes contain digits.
    pattern_digest = digest(pattern)[:8] if pattern else ""
    return f"{digest(text)}:{pattern_digest}"


def _pattern(input_digest: str) -> str:
    return input_digest.partition(":")[2]


def value_text(value: object) -> str:
    try:
        return canonical(value)
    except Exception:  # noqa: BLE001 - an in-memory session can hold any object
        return canonical(type(value).__qualname__)
