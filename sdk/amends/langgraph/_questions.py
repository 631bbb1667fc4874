"""Matches answers to questions by what was asked. LangGraph matches them by order, which a restart can change.

A question's key has the place of its task, a digest of its value and tool call, and its number among equal questions.
"""

from __future__ import annotations

from threading import Lock
from typing import TYPE_CHECKING

from amends.langgraph._internals import interrupt_id

if TYPE_CHECKING:
    from collections.abc import Callable

    from amends.langgraph._thread import Thread

QUESTION_NOTE, ACCEPTED_NOTE, DELIVERED_NOTE = "amends_question", "amends_accepted", "amends_delivered"
MAX_UNUSED_ANSWERS = 3
"""A task that has left this many answers unused changes its question at each restart, and would ask forever."""


class Questions:
    """The questions and answers of all runs of one saga. Sync nodes and tools use it from their threads."""

    def __init__(self, note: Callable[..., None]) -> None:
        self._note, self._lock = note, Lock()
        self._numbers: dict[str, dict[str, int]] = {}
        self._answers: dict[str, object] = {}
        self._delivered, self._fresh = set[str](), list[str]()

    async def recall(self, thread: Thread, answers: dict[str, object], fresh: list[str]) -> None:
        """Read what earlier runs asked. `answers` is by interrupt id, and `fresh` has the slots that this run fills."""
        self._fresh = fresh
        self._delivered = {key for (key,) in await thread.notes(DELIVERED_NOTE)}
        for asked, task, key, number in await thread.notes(QUESTION_NOTE):
            self._numbers.setdefault(task, {})[key] = number
            if asked in answers:
                self._answers[key] = answers[asked]

    def accept(self) -> None:
        """Keep this run's answers for later runs."""
        for slot in self._fresh:
            self._note(ACCEPTED_NOTE, slot)

    def deliver(self, key: str) -> object:
        """Return the answer to a question, or None."""
        if key in self._answers and key not in self._delivered:
            self._delivered.add(key)
            self._note(DELIVERED_NOTE, key)
        return self._answers.get(key)

    def ask(self, task: str, key: str) -> int:
        """Return a question's number in its task. Each has its own, so that an interrupt id names one question."""
        with self._lock:
            numbers = self._numbers.setdefault(task, {})
            number = numbers.setdefault(key, max(numbers.values(), default=-1) + 1)
        self._note(QUESTION_NOTE, interrupt_id(task, number), task, key, number)
        return number

    def unused(self, *prefixes: str) -> list[object]:
        """Return the answers that no question has got, among the keys with these prefixes."""
        return [each for key, each in self._answers.items() if key.startswith(prefixes) and key not in self._delivered]
