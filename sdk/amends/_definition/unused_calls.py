"""Detects code that calls a step as if it were a plain function. That only describes a call, and runs nothing."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TypeAlias
from weakref import ref

WeakCalls: TypeAlias = list[tuple[ref[object], str]]

_unused: ContextVar[list[tuple[object, str]] | None] = ContextVar("amends_unused_calls", default=None)

unused_in_run: ContextVar[WeakCalls | None] = ContextVar("amends_unused_in_run", default=None)
"""The calls that the current saga function has passed to no step yet, each with its method's name."""


class UnusedCalls:
    """Collects the calls that are described in its block and never added to a saga, each with its step's name."""

    __slots__ = ("_token",)

    def __enter__(self) -> list[tuple[object, str]]:
        unused: list[tuple[object, str]] = []
        self._token = _unused.set(unused)
        return unused

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        _unused.reset(self._token)


def note_described(call: object, step: str) -> None:
    if (unused := _unused.get()) is not None:
        unused.append((call, step))


def note_used(call: object) -> None:
    if unused := _unused.get():
        unused[:] = [(described, step) for described, step in unused if described is not call]
    if in_run := unused_in_run.get():
        in_run[:] = [(reference, method) for reference, method in in_run if reference() is not call]
