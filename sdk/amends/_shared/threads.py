"""Thread pools that work while the interpreter shuts down, or while an application has filled its own."""

from __future__ import annotations

import asyncio
import contextvars
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache, partial
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class ThreadPool(ThreadPoolExecutor):
    """Python closes every pool when the main thread ends, before an embedded coordinator can finish its calls.

    From then on, this pool runs each function in a new thread.
    """

    _closed = False

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        try:
            return super().submit(fn, *args, **kwargs)
        except RuntimeError as error:
            # "can't start new thread" leaves the function queued, so running it here would run it twice.
            if self._closed or "shutdown" not in str(error):
                raise
        future: Future[T] = Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(fn(*args, **kwargs))
                except BaseException as error:  # noqa: BLE001 - the future's owner gets it
                    future.set_exception(error)

        threading.Thread(target=run, name="amends-at-exit", daemon=True).start()
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._closed = True
        super().shutdown(wait, cancel_futures=cancel_futures)


class SharedPool(ThreadPool):
    """The pool of `to_thread`. Its jobs must not wait for the event loop, because `amends.testing` runs them on it."""


async def to_thread(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`, but outside the loop's default executor.

    An embedded coordinator shares its application's loop, whose threads may all be waiting for that coordinator.
    """
    call = partial(contextvars.copy_context().run, function, *args, **kwargs)
    return await asyncio.get_running_loop().run_in_executor(_pool(os.getpid()), call)


@cache
def _pool(_pid: int) -> SharedPool:
    """A forked child needs a pool of its own, because it inherits no threads."""
    return SharedPool(max_workers=32, thread_name_prefix="amends")


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs in this thread, if any."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
