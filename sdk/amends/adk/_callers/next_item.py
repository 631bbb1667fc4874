"""Decides what a restarted custom agent means if it gives a sequence other values than a saga has used.

A loop that continues midway means its next item. Code that starts from the top means that saga, and has only
generated or changed a value since. A wrong guess skips an item or pays twice, so an unclear case is refused.
"""

from __future__ import annotations

import re
from itertools import dropwhile, takewhile
from typing import TYPE_CHECKING, cast

from google.adk.agents.llm_agent import LlmAgent

from amends.adk._records.history import USER, Record, descendants, is_parallel, text_of, writes
from amends.adk._records.keys import READ
from amends.adk._restarts.reruns import ADVICE
from amends.adk._restarts.turn_inputs import TEXT, value_digest, value_text
from amends.adk._stale_input import instruction_keys

if TYPE_CHECKING:
    from google.adk.agents.base_agent import BaseAgent
    from google.adk.events import Event

    from amends.adk._caller_state.snapshot import Given

_GENERATED = re.compile(r"[\d.]*\d[:.]\d[\d:.]*|\d{3,}|(?=[a-f-]*\d)[\da-f-]{6,}", re.IGNORECASE)
"""A time, a fraction, a long number or a hexadecimal id."""
_SURELY_GENERATED = re.compile(r"[\da-f-]{32,}|(?=[a-f]*\d)[\da-f]{8,}(\.\d+)?|\d+:\d[\d:.+]*|\d+\.\d{3,}")
"""The same, without what may be a price or the number of an article or an order."""
_SAME_ITEMS = "give the same items again, or yield an agent_state after each saga and continue from it"


class NextItem:
    """Compares what a run gives a sequence with what one of its sagas has used.

    Args:
        sequence: The sequence.
        given: This run's state.
        events: The invocation's events.
        callers: The custom agents above the sequence.
        sagas: The sagas that the callers have started since their last `agent_state`.
        saga: The one that fits best.
    """

    def __init__(
        self,
        sequence: BaseAgent,
        given: Given,
        events: list[Event],
        callers: set[str],
        sagas: list[Record],
        saga: Record,
    ) -> None:
        self._sequence = sequence
        self._given = given
        self._callers = callers
        self._sagas = sagas
        self._saga = saga
        self._is_declared = getattr(sequence, "resume", None) == "rerun"
        self._outside = outside = [event for event in events if sequence.find_agent(event.author) is None]
        self._before = _before(events, saga.start, outside)
        self._since = _after(events, sagas[-1].start, outside)
        self._later = _after(events, sagas[-1].decision, outside)
        inside = (event for event in events if sequence.find_agent(event.author))
        self._used = instruction_keys(sequence.sub_agents).union(*map(_read, inside))
        self._changed = {key for key in self._used if self._has_changed(key)}
        has_model = any(isinstance(descendant, LlmAgent) for descendant in descendants(sequence.sub_agents))
        if has_model and self._text(self._before) and self._text(self._since) and self._is_new(TEXT):
            self._changed.add(TEXT)

    def is_due(self) -> bool:
        """Return whether the callers have gone on to a new item."""
        keys = {key for key in self._changed if self._is_from_callers(key)}
        if not (keys and self._saga.ended and self._sagas[-1].ended) or self._has_unused_answer():
            return False
        if any(self._is_stable(key) for key in keys):
            return True
        for number, event in enumerate(self._later):
            for position in (key for key in event.actions.state_delta if self._has_moved(key, event)):
                given = (key for key in keys if self._is_given_in(key, self._later[number + 1 :]))
                if position in keys or any(map(self._is_new, given)):
                    return True
        return False

    def is_unclear(self) -> bool:
        """Return whether the callers have changed a value that the saga has used, in any run."""
        written = {key for event in self._outside if event.author in self._callers for key in event.actions.state_delta}
        keys = self._used & written if self._saga.ended else filter(self._is_from_callers, self._changed)
        return any(self._given.has_changed(self._saga.start, key) for key in keys)

    def replaced(self) -> set[str]:
        """Return the keys in which an open saga may have been given another item. It must not use them."""
        if self._saga.ended:
            return set()
        generated = _GENERATED if self._is_declared else _SURELY_GENERATED
        keys = {key for key in self._given.digests if self._has_changed(key)} | self._changed
        return {key for key in keys if self._is_from_callers(key) and self._is_new(key, generated)}

    def refusal(self) -> str:
        """Return why the sequence can neither pass nor continue the saga, or ""."""
        keys = self._changed
        advice = _SAME_ITEMS if self._is_declared else ADVICE
        if not self._saga.ended:
            keys = keys & self.replaced()
        elif self._is_declared:
            given = (key for key in keys if key == TEXT or not self._last(key, self._since) or self._has_given(key))
            keys = {key for key in given if self._is_from_callers(key) and self._is_new(key)}
        names = ", ".join("its text" if key == TEXT else repr(key) for key in sorted(keys))
        return names and (
            f"the agent above {self._sequence.name} started again with another value of {names} than saga "
            f"{self._saga.saga_id} has used, so it may mean that saga or a new one: {advice}"
        )

    def skipped_position(self) -> str:
        """Return why a run's first entry cannot pass the saga: a loop may be at a later, equal item. Or return ""."""
        if self._is_declared or not self._sagas[-1].ended or self._has_unused_answer():
            return ""
        keys = {key for event in self._outside if event.author in self._callers for key in event.actions.state_delta}
        keys -= self._used  # `is_due` and `refusal` judge these.
        steps = len(self._sagas) - self._sagas.index(self._saga)
        names = ", ".join(repr(key) for key in sorted(keys) if self._given.has_stepped(self._saga.start, key, steps))
        return names and (
            f"the agent above {self._sequence.name} started again, and {names} may be a position past saga "
            f"{self._saga.saga_id}, so it may mean that saga or a new one: {ADVICE}"
        )

    def _has_changed(self, key: str) -> bool:
        """Return whether a key has another value as input. A later agent, for example, may just have cleared it."""
        if not self._given.has_changed(self._saga.start, key):
            return False
        if not self._given.is_stored(key):
            is_credential = key.startswith("temp:") and not self._last(key, self._since)
            return not is_credential and self._given.is_unstored(self._saga.start, key)
        last = self._last(key, self._since)
        return last is not None and (last.author in self._callers or self._has_given(key))

    def _has_unused_answer(self) -> bool:
        """Return whether an agent after the last saga has paused, and the callers have not yet returned to it."""
        events = [event for event in self._later if not is_parallel(event.branch, self._saga.start.branch)]
        for number, question in enumerate(events):
            resumed = dropwhile(lambda each: each.author != USER, events[number:])
            if question.long_running_tool_ids and all(event.author != question.author for event in resumed):
                return True
        return False

    def _is_given_in(self, key: str, events: list[Event]) -> bool:
        return bool(self._text(events) if key == TEXT else self._last(key, events) or not self._given.is_stored(key))

    def _has_given(self, key: str) -> bool:
        """Return whether a key's last writer also wrote it for the saga."""
        earlier = self._last(key, self._before)
        last = self._last(key, self._since)
        return bool(earlier and last and earlier.author == last.author)

    def _is_from_callers(self, key: str) -> bool:
        last = self._last(key, self._since) if key != TEXT and self._given.is_stored(key) else None
        return last is None or last.author in self._callers

    def _is_stable(self, key: str) -> bool:
        """Return whether the callers gave one value both before and after a pause, so that no run generated it."""
        runs = [set[str]()]
        for event in self._later:
            if event.author == USER:
                runs.append(set())
            elif event.author in self._callers and (text_of(event) if key == TEXT else writes(event, key)):
                runs[-1].add(value_digest(self._value(key, [event])))
        return value_digest(self._now(key)) in runs[-1].intersection(set[str]().union(*runs[:-1]))

    def _has_moved(self, key: str, event: Event) -> bool:
        """Return whether an event sets the index of the next item, or moves one item into or out of a list."""
        if event.author not in self._callers or event is not self._last(key, self._later):
            return False
        value = event.actions.state_delta[key]
        size = self._given.size_at(self._sagas[-1].start, key)
        if isinstance(value, list):
            count = len(cast("list[object]", value))
            return count > 0 and abs(count - size) == 1 and (count < size or key not in self._changed)
        return type(value) is int and value == len(self._sagas)

    def _is_new(self, key: str, generated: re.Pattern[str] = _GENERATED) -> bool:
        """Return whether a value differs from the saga's in more than a time or an id."""
        new = value_text(self._now(key))
        old = self._value(key, self._before)
        if key != TEXT and self._given.is_unstored(self._saga.start, key):  # Only its digest is known.
            return not generated.search(new)
        return generated.sub("", new) != generated.sub("", value_text(old))

    def _now(self, key: str) -> object:
        return self._text(self._since) if key == TEXT else self._given.value(key)

    def _value(self, key: str, events: list[Event]) -> object:
        if key == TEXT:
            return self._text(events)
        return last.actions.state_delta.get(key) if (last := self._last(key, events)) else None

    def _text(self, events: list[Event]) -> str:
        return next(
            (text_of(event) for event in reversed(events) if event.author in self._callers and text_of(event)), ""
        )

    def _last(self, key: str, events: list[Event]) -> Event | None:
        return next((event for event in reversed(events) if writes(event, key)), None)


def _read(event: Event) -> list[str]:
    return list((event.custom_metadata or {}).get(READ, ()))


def _before(events: list[Event], end: Event, kept: list[Event]) -> list[Event]:
    ids = {event.id for event in takewhile(lambda each: each.id != end.id, events)}
    return [event for event in kept if event.id in ids]


def _after(events: list[Event], start: Event | None, kept: list[Event]) -> list[Event]:
    return kept[len(_before(events, start, kept)) :] if start else []
