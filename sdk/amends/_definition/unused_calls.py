"""Detects a handler that calls another step as if it were a function. That only describes a call, and runs nothing."""

from __future__ import annotations

from contextvars import ContextVar

_unused: ContextVar[list[tuple[object, str]] | None] = ContextVar("amends_unused_calls", default=None)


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
