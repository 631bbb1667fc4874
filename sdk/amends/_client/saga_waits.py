"""Tells a participant that its handler waits for a saga, whose steps may need what that handler holds."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar

around_saga_wait: ContextVar[Callable[[Iterable[str]], AbstractContextManager[object]]] = ContextVar(
    "amends_around_saga_wait", default=nullcontext
)


def saga_wait(methods: Iterable[str] = ()) -> AbstractContextManager[object]:
    """Wrap a client's wait for a saga. `methods` are the actions that the saga is known to call."""
    around = around_saga_wait.get()
    return around(methods)
