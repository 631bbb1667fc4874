"""A thread pool that leaves a deadlocked job behind.

Python joins the threads of every `ThreadPoolExecutor` at exit. A test process would report a handler's deadlock, and
then never end.
"""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any

from amends._inference.started_work import CustomPool
from amends.testing._runtime.external_work import waits_for_lock
from amends.testing._runtime.stacks import thread_frames

if TYPE_CHECKING:
    from collections.abc import Callable

LONGEST_SHUTDOWN_S = 10.0


class DaemonPool(CustomPool):
    """Runs jobs in daemon threads. It is a `ThreadPoolExecutor` only because asyncio demands that of its default."""

    def __init__(self, max_workers: int, thread_name_prefix: str) -> None:
        self._limit, self._prefix = max_workers, thread_name_prefix
        self._jobs = SimpleQueue["tuple[Future[Any], Callable[[], object]] | None"]()
        self._idle = threading.Semaphore(0)
        self._lock = threading.Lock()
        self._closed = False
        self._workers: list[threading.Thread] = []

    def enqueue(self, job: Callable[[], object]) -> Future[Any]:
        """See `CustomPool`."""
        future: Future[Any] = Future()
        with self._lock:
            if self._closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            self._jobs.put((future, job))
            if not self._idle.acquire(blocking=False) and len(self._workers) < self._limit:
                name = f"{self._prefix}_{len(self._workers)}"
                self._workers.append(threading.Thread(target=self._worker, name=name, daemon=True))
                self._workers[-1].start()
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """See `concurrent.futures.Executor`. The wait ends early if the remaining threads all wait for a lock."""
        with self._lock, suppress(Empty):
            self._closed = True
            while cancel_futures:
                if (job := self._jobs.get_nowait()) is not None:
                    job[0].cancel()
        for _ in self._workers:
            self._jobs.put(None)
        end_s = time.monotonic() + LONGEST_SHUTDOWN_S
        while wait and (alive := [each for each in self._workers if each.is_alive()]) and time.monotonic() < end_s:
            alive[0].join(0.1)
            frames = thread_frames()
            if alive[0] in frames and all(waits_for_lock(frames[each]) for each in alive if each in frames):
                return

    def _worker(self) -> None:
        while (job := self._jobs.get()) is not None:
            _run(*job)
            del job
            self._idle.release()


def _run(future: Future[Any], function: Callable[[], object]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            result = function()
        except BaseException as error:  # noqa: BLE001 - the future's owner gets it
            future.set_exception(error)
        else:
            future.set_result(result)
