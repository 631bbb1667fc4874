"""Detects a handler that calls another step as if it were a function. That only describes a call, and runs nothing."""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Generator

_unused: ContextVar[list[tuple[object, str]] | None] = ContextVar("amends_unused_calls", default=None)


@contextmanager
def unused_calls() -> Generator[list[tuple[object, str]]]:
    """Collect the calls that are described in the block and never added to a saga, each with its step's name."""
    found: list[tuple[object, str]] = []
    token = _unused.set(found)
    try:
        yield found
    finally:
        _unused.reset(token)


def note_described(call: object, step: str) -> None:
    if (found := _unused.get()) is not None:
        found.append((call, step))


def note_used(call: object) -> None:
    if found := _unused.get():
        found[:] = [each for each in found if each[0] is not call]
