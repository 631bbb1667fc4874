"""Decides what a restarted custom agent means if it gives a sequence other values than a saga has used.

A loop that continues midway means its next item. Code that starts from the top means that saga, and has only
generated or changed a value since. A wrong guess skips an item or pays twice, so an unclear case is refused.

A value is *used* if a stage, `pivot=` or `then=` has read it, an instruction names it, or it is the agent's text to a
model. The result depends on what the restarted agent has changed:

* No used value: the ended saga is skipped, with `saga_unproven`.
* A used value, after the agent has stored the next index, or has moved one item into or out of a list: a new saga.
* A used value, to one that the agent also gave before the last pause: a new saga.
* A used value in any other way, or before the agent returns to a later agent that has paused: the sequence raises
  `AmendsError`, and rolls back its open saga. With `resume="rerun"`, a new time, id or plan instead skips the saga,
  with `saga_unproven`.
* A used value of an open saga, only in a time or a long id: the saga keeps its first value, with `saga_unproven`. With
  `resume="rerun"`, that also holds for a fraction or a number of three or more digits.
* A used value of an open saga in any other way: the saga rolls back.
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
    from collections.abc import Iterable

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
        self._outside = [event for event in events if sequence.find_agent(event.author) is None]
        """The events of the user and of the agents outside the sequence. The next three lists are parts of it."""
        self._before_saga = _before(events, saga.start, self._outside)
        self._since_last_start = _after(events, sagas[-1].start, self._outside)
        self._after_last_outcome = _after(events, sagas[-1].decision, self._outside)
        self._used = instruction_keys(sequence.sub_agents)
        """The state keys that the sequence's instructions name, or that its events list as read."""
        for event in events:
            if sequence.find_agent(event.author):
                self._used.update((event.custom_metadata or {}).get(READ, ()))
        self._changed = {key for key in self._used if self._has_changed(key)}
        has_model = any(isinstance(descendant, LlmAgent) for descendant in descendants(sequence.sub_agents))
        if has_model and self._text(self._before_saga) and self._text(self._since_last_start) and self._is_new(TEXT):
            self._changed.add(TEXT)

    def is_due(self) -> bool:
        """Return whether the callers have gone on to a new item."""
        keys = {key for key in self._changed if self._is_from_callers(key)}
        if not keys or not self._saga.ended or not self._sagas[-1].ended or self._has_unused_answer():
            return False
        if any(self._is_stable(key) for key in keys):
            return True
        for number, event in enumerate(self._after_last_outcome):
            positions = (key for key in event.actions.state_delta if self._has_moved(key, event))
            for position in positions:
                following = self._after_last_outcome[number + 1 :]
                given = (key for key in keys if self._is_given_in(key, following))
                if position in keys or any(map(self._is_new, given)):
                    return True
        return False

    def is_unclear(self) -> bool:
        """Return whether the callers have changed a value that the saga has used, in any run."""
        keys: Iterable[str]
        if self._saga.ended:
            keys = self._used & self._written_by_callers()
        else:
            keys = (key for key in self._changed if self._is_from_callers(key))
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
            given = (key for key in keys if key == TEXT or not self._has_new_writer(key))
            keys = {key for key in given if self._is_from_callers(key) and self._is_new(key)}
        if not keys:
            return ""
        names = ", ".join("its text" if key == TEXT else repr(key) for key in sorted(keys))
        return (
            f"the agent above {self._sequence.name} started again with another value of {names} than saga "
            f"{self._saga.saga_id} has used, so it may mean that saga or a new one: {advice}"
        )

    def skipped_position(self) -> str:
        """Return why a run's first entry cannot pass the saga: a loop may be at a later, equal item. Or return ""."""
        if self._is_declared or not self._sagas[-1].ended or self._has_unused_answer():
            return ""
        keys = self._written_by_callers() - self._used  # `is_due` and `refusal` judge the used ones.
        steps = len(self._sagas) - self._sagas.index(self._saga)
        positions = [key for key in sorted(keys) if self._given.has_stepped(self._saga.start, key, steps)]
        if not positions:
            return ""
        names = ", ".join(map(repr, positions))
        return (
            f"the agent above {self._sequence.name} started again, and {names} may be a position past saga "
            f"{self._saga.saga_id}, so it may mean that saga or a new one: {ADVICE}"
        )

    def _written_by_callers(self) -> set[str]:
        return {key for event in self._outside if event.author in self._callers for key in event.actions.state_delta}

    def _has_changed(self, key: str) -> bool:
        """Return whether a key has another value as input. A later agent, for example, may just have cleared it."""
        if not self._given.has_changed(self._saga.start, key):
            return False
        if not self._given.is_stored(key):
            is_credential = key.startswith("temp:") and not self._last_write(key, self._since_last_start)
            return not is_credential and self._given.is_unstored(self._saga.start, key)
        last = self._last_write(key, self._since_last_start)
        return last is not None and (last.author in self._callers or self._has_given(key))

    def _has_unused_answer(self) -> bool:
        """Return whether an agent after the last saga has paused, and the callers have not yet returned to it."""
        events = [event for event in self._after_last_outcome if not is_parallel(event.branch, self._saga.start.branch)]
        for number, question in enumerate(events):
            resumed = dropwhile(lambda event: event.author != USER, events[number:])
            if question.long_running_tool_ids and all(event.author != question.author for event in resumed):
                return True
        return False

    def _is_given_in(self, key: str, events: list[Event]) -> bool:
        """Return whether these events may have given a key its value. An unstored value may date from any time."""
        if key == TEXT:
            return bool(self._text(events))
        return self._last_write(key, events) is not None or not self._given.is_stored(key)

    def _has_given(self, key: str) -> bool:
        """Return whether a key's last writer also wrote it for the saga."""
        earlier = self._last_write(key, self._before_saga)
        last = self._last_write(key, self._since_last_start)
        return bool(earlier and last and earlier.author == last.author)

    def _has_new_writer(self, key: str) -> bool:
        """Return whether a key was written since the last saga began, and not by its writer for this saga."""
        return self._last_write(key, self._since_last_start) is not None and not self._has_given(key)

    def _is_from_callers(self, key: str) -> bool:
        if key == TEXT or not self._given.is_stored(key):
            return True
        last = self._last_write(key, self._since_last_start)
        return last is None or last.author in self._callers

    def _is_stable(self, key: str) -> bool:
        """Return whether the callers gave one value both before and after a pause, so that no run generated it."""
        earlier_runs = set[str]()
        this_run = set[str]()
        for event in self._after_last_outcome:
            if event.author == USER:  # An answer starts the next run.
                earlier_runs |= this_run
                this_run = set[str]()
            elif event.author in self._callers:
                gives_value = text_of(event) if key == TEXT else writes(event, key)
                if gives_value:
                    this_run.add(value_digest(self._value(key, [event])))
        return value_digest(self._now(key)) in this_run & earlier_runs

    def _has_moved(self, key: str, event: Event) -> bool:
        """Return whether an event sets the index of the next item, or moves one item into or out of a list."""
        if event.author not in self._callers or event is not self._last_write(key, self._after_last_outcome):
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
        old = self._value(key, self._before_saga)
        if key != TEXT and self._given.is_unstored(self._saga.start, key):  # Only its digest is known.
            return not generated.search(new)
        return generated.sub("", new) != generated.sub("", value_text(old))

    def _now(self, key: str) -> object:
        return self._text(self._since_last_start) if key == TEXT else self._given.value(key)

    def _value(self, key: str, events: list[Event]) -> object:
        if key == TEXT:
            return self._text(events)
        last = self._last_write(key, events)
        return last.actions.state_delta.get(key) if last else None

    def _text(self, events: list[Event]) -> str:
        """Return the callers' last text in these events, or ""."""
        texts = (text_of(event) for event in reversed(events) if event.author in self._callers)
        return next(filter(None, texts), "")

    def _last_write(self, key: str, events: list[Event]) -> Event | None:
        return next((event for event in reversed(events) if writes(event, key)), None)


def _before(events: list[Event], end: Event, kept: list[Event]) -> list[Event]:
    """Return those of `kept` that come before `end` in `events`."""
    earlier = takewhile(lambda event: event.id != end.id, events)
    ids = {event.id for event in earlier}
    return [event for event in kept if event.id in ids]


def _after(events: list[Event], start: Event | None, kept: list[Event]) -> list[Event]:
    """Return those of `kept` that do not come before `start` in `events`, or none without a `start`."""
    if start is None:
        return []
    earlier_count = len(_before(events, start, kept))
    return kept[earlier_count:]
