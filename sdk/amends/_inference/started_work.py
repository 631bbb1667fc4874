"""Follows the threads, pool calls and tasks that a block of code starts.

Threads inherit no context, and Python has no hook for their start. So `Thread.start` and the methods of the standard
thread pools are wrapped, as tracing libraries do. The application's own context variables stay behind.

The wrappers keep no call's arguments or result alive after the application has dropped them.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import site
import socket
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from contextvars import Context, ContextVar
from functools import partial, wraps
from multiprocessing.pool import ThreadPool
from threading import Thread, current_thread
from types import FrameType, MethodType
from typing import TYPE_CHECKING, Any, Protocol
from weakref import ref

from amends._shared.threads import ThreadPool as OwnPool

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_OWN_PACKAGES = frozenset({"amends", "amends_coordinator"})
_WAITS_FOR_TASK = asyncio.wait_for.__code__ if sys.version_info < (3, 12) else None
"""This coroutine only waits for another task, which may be the one that asks."""
_CALLBACKS = ("callback", "error_callback")
_POOL_METHODS = ("apply_async", "imap", "imap_unordered", "map", "map_async", "starmap", "starmap_async")

_is_starting_pool: ContextVar[bool] = ContextVar("amends_is_starting_pool", default=False)
_application_packages: set[str] = set()


class Follower(Protocol):
    """Is told of work that the calling code hands to another thread."""

    def __call__(self, is_running: Callable[[], bool], /) -> Callable[[], AbstractContextManager[object]]:
        """Return a function whose context manager encloses the work, in its thread.

        Only that function may keep `is_running` alive. The work drops it when it ends.
        """
        ...


def follow_threads(is_followed: Callable[[], object], follow: Follower) -> None:
    """From now on, call `follow` for each thread or pool call that starts while `is_followed()`. Call this once."""
    # A type checker takes methods for constants.
    Thread.start = _following_start(Thread.start, is_followed, follow)  # type: ignore[method-assign,assignment]
    for pool, names in ((ThreadPoolExecutor, ("submit",)), (OwnPool, ("submit",)), (ThreadPool, _POOL_METHODS)):
        for name in names:
            setattr(pool, name, _following_submit(getattr(pool, name), is_followed, follow))


def note_application() -> None:
    """Count the package that has called amends as the application's, even if it is installed like a library."""
    frame = inspect.currentframe()
    while frame is not None and _package(frame) in _OWN_PACKAGES:
        frame = frame.f_back
    if frame is not None:
        _application_packages.add(_package(frame))


def task_contexts(owners: set[asyncio.Task[Any]]) -> Iterator[Context]:
    """Yield the contexts of the other tasks on the owners' loops and on this thread's, apart from those of amends."""
    loops = {owner.get_loop() for owner in owners}
    tasks = {task for loop in loops for task in asyncio.all_tasks(loop)}
    with suppress(RuntimeError):  # no loop
        tasks = (tasks | asyncio.all_tasks()) - {asyncio.current_task()}
    for task in tasks - owners:
        frame = getattr(task.get_coro(), "cr_frame", None)
        if frame is None or (_package(frame) not in _OWN_PACKAGES and frame.f_code is not _WAITS_FOR_TASK):
            yield _context_of(task)


def _context_of(task: asyncio.Task[Any]) -> Context:
    if sys.version_info >= (3, 12):
        return task.get_context()
    return next((referent for referent in gc.get_referents(task) if isinstance(referent, Context)), Context())


def _following_start(
    start: Callable[[Thread], None], is_followed: Callable[[], object], follow: Follower
) -> Callable[[Thread], None]:
    @wraps(start)
    def following(thread: Thread) -> None:
        if is_followed() and thread.ident is None and not _is_starting_pool.get():
            run = thread.run
            is_application = _caller_test(inspect.currentframe())
            thread_ref = ref(thread)

            def is_running() -> bool:
                """A library's worker stays alive when it is idle, so only the application's own threads count."""
                target = thread_ref()
                return target is not None and target is not current_thread() and target.is_alive() and is_application()

            enclose = follow(is_running)

            def enclosed(self: Thread, /, *args: Any, **kwargs: Any) -> Any:
                vars(self).pop("run", None)  # a reference cycle
                with enclose():
                    return run(*args, **kwargs)

            thread.run = MethodType(enclosed, thread)  # type: ignore[method-assign]  # Sentry needs a method.
        start(thread)

    return following


def _following_submit(
    submit: Callable[..., Any], is_followed: Callable[[], object], follow: Follower
) -> Callable[..., Any]:
    @wraps(submit)
    def following(pool: object, /, *args: Any, **kwargs: Any) -> Any:
        if not is_followed() or _pickles_calls(pool) or not (args or "func" in kwargs):
            return submit(pool, *args, **kwargs)
        function = args[0] if args else kwargs.pop("func")
        is_name_lookup = function is socket.getaddrinfo
        threads = list[Thread]()  # those that run the call or one of its callbacks now
        result_ref: Callable[[], object] = object  # a weak reference, once `submit` has returned

        def is_running() -> bool:
            if is_name_lookup or current_thread() in threads:
                return False
            result = result_ref()
            is_done = result.done() if isinstance(result, Future) else getattr(result, "ready", lambda: True)()
            return bool(threads) or not is_done

        def enclosed(call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            threads.append(current_thread())
            try:
                with enclose():
                    return call(*args, **kwargs)
            finally:
                threads.remove(current_thread())

        if isinstance(pool, ThreadPool):
            kwargs |= {name: partial(enclosed, kwargs[name]) for name in _CALLBACKS if kwargs.get(name)}
        enclose = follow(is_running)
        token = _is_starting_pool.set(True)
        try:
            result = submit(pool, partial(enclosed, function), *args[1:], **kwargs)
        finally:
            _is_starting_pool.reset(token)
        with suppress(TypeError):  # `map` returns a list
            result_ref = ref(result)
        if isinstance(pool, ThreadPoolExecutor):
            _enclose_callbacks(result, enclosed)
        return result

    return following


def _enclose_callbacks(future: Future[Any], enclosed: Callable[..., Any]) -> None:
    add = future.add_done_callback

    def add_done_callback(fn: Callable[[Future[Any]], object]) -> None:
        add(partial(enclosed, fn))

    vars(future)["add_done_callback"] = add_done_callback
    add(lambda done: vars(done).pop("add_done_callback"))  # A later callback runs in its caller's thread and context.


def _pickles_calls(pool: object) -> bool:
    module = sys.modules.get("concurrent.futures.interpreter")
    return module is not None and isinstance(pool, module.InterpreterPoolExecutor)


def _caller_test(frame: FrameType | None) -> Callable[[], bool]:
    """Return a test of whether the application called `Thread.start`, which other libraries may have wrapped too."""
    callers: list[tuple[str, str]] = []
    while frame is not None and (frame := frame.f_back) is not None:
        package = _package(frame)
        callers.append((package, frame.f_code.co_filename))
        if package in _OWN_PACKAGES or not frame.f_code.co_name.endswith("start"):
            break
    return lambda: any(_is_application(*caller) for caller in callers)


def _is_application(package: str, path: str) -> bool:
    if package in sys.stdlib_module_names or package in _OWN_PACKAGES:
        return False
    if package in _application_packages:
        return True
    library_folders = (*site.getsitepackages(), site.getusersitepackages())
    return not path.startswith(library_folders)


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
