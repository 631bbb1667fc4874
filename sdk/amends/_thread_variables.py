"""Carries chosen context variables into the threads and pool tasks that inherit no context.

Python has no hook for this, so `Thread.start` and `ThreadPoolExecutor.submit` are wrapped, as tracing libraries do.
The application's own variables stay behind, as they would without amends.
"""

from __future__ import annotations

import inspect
import site
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from functools import partial, wraps
from threading import Thread
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType

T = TypeVar("T")

in_started_thread: ContextVar[bool] = ContextVar("amends_in_started_thread", default=False)
"""The values came from a thread's start. That thread may go on to work for others."""


def carry(
    required: ContextVar[tuple[Any, ...]], *others: ContextVar[Any], on_application_thread: Callable[[Thread], None]
) -> None:
    """Carry the variables from now on. Call this once.

    Args:
        required: A tuple. While it is empty, the wrappers do nothing.
        *others: Further variables. Each needs a default.
        on_application_thread: Gets each thread that the application starts, but no library's worker.
    """
    start, submit = Thread.start, ThreadPoolExecutor.submit

    def current() -> dict[ContextVar[Any], object]:
        return {each: each.get() for each in (required, *others, in_started_thread)}

    @wraps(start)
    def start_with_values(self: Thread) -> None:
        if required.get() and self.ident is None:
            self.run = partial(_call, current() | {in_started_thread: True}, self.run)  # type: ignore[method-assign]
            if _is_called_by_application(inspect.currentframe()):
                on_application_thread(self)
        start(self)

    @wraps(submit)  # type: ignore[arg-type]
    def submit_with_values(self: ThreadPoolExecutor, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        if not required.get() or _pickles_tasks(self):
            return submit(self, fn, *args, **kwargs)
        # A worker that starts now belongs to the pool, so it gets no value.
        return _call({required: ()}, submit, self, partial(_call, current(), fn), *args, **kwargs)

    Thread.start = start_with_values  # type: ignore[method-assign]
    ThreadPoolExecutor.submit = submit_with_values  # type: ignore[method-assign,assignment]


def _call(values: dict[ContextVar[Any], object], function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    tokens = [variable.set(value) for variable, value in values.items()]
    try:
        return function(*args, **kwargs)
    finally:
        for token in tokens:
            token.var.reset(token)


def _pickles_tasks(pool: ThreadPoolExecutor) -> bool:
    module = sys.modules.get("concurrent.futures.interpreter")
    return module is not None and isinstance(pool, module.InterpreterPoolExecutor)


def _is_called_by_application(frame: FrameType | None) -> bool:
    while frame is not None and (frame.f_globals is globals() or _wraps_start(frame)):
        frame = frame.f_back
    return frame is not None and not _is_library(frame)


def _wraps_start(frame: FrameType) -> bool:
    """Another library may have wrapped `Thread.start` too."""
    return frame.f_code.co_name.endswith("start") and _is_library(frame) and _package(frame) != "amends"


def _is_library(frame: FrameType) -> bool:
    if _package(frame) in sys.stdlib_module_names or _package(frame) in {"amends", "amends_coordinator"}:
        return True
    return frame.f_code.co_filename.startswith((*site.getsitepackages(), site.getusersitepackages()))


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
