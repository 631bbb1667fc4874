"""Keeps a worker's suspended runs, so that a function with many waits does not replay its history after each one.

The cache is never needed for correctness. A cached run sends no requests and holds no slot, and the coordinator treats
its function as suspended. Only a launch resumes it, so it does nothing further once its saga is aborted. The worker
asks which of its cached sagas still run, because neither a rollback nor another worker's commit launches a run here.

A resumed run first fetches what the history has gained, and replays that part by the usual rules. So it catches up with
the progress of other workers, and fails on the same mismatches as a new run. The coordinator sends the whole history if
that does not begin with what the run has seen. The function is then replayed from its start.
"""

import asyncio

from amends._functions.runs.replaying_run import Run

CACHE_BYTES = 64 << 20
THREAD_BYTES = 2 << 20
"""What the thread of a blocking function counts for, so that the cache has fewer than 32 threads."""
MAX_AGE_S = 90_000
"""A run that waits for longer is not worth its memory. 25 hours outlast a daily wait."""
END_CHECK_INTERVAL_S = 30.0


class RunCache:
    """The paused runs of one worker, by saga id. The one that has waited longest is evicted first."""

    def __init__(self) -> None:
        self._entries: dict[str, tuple[Run, int, asyncio.TimerHandle]] = {}
        self._used_bytes = 0
        self._closing: set[asyncio.Task[None]] = set()

    def add(self, run: Run, size_bytes: int) -> None:
        """Take over a paused run. The cache closes it, unless `take` returns it."""
        self.evict(run.saga_id)  # A launch can overtake the response to `EndRun`, so a saga may have had two runs.
        expiry = asyncio.get_running_loop().call_later(MAX_AGE_S, self.evict, run.saga_id)
        self._entries[run.saga_id] = run, size_bytes, expiry
        self._used_bytes += size_bytes
        while self._used_bytes > CACHE_BYTES:
            self.evict(run.saga_id if size_bytes > CACHE_BYTES else next(iter(self._entries)))

    def take(self, saga_id: str) -> Run | None:
        """Remove and return a saga's run, if it is cached."""
        if saga_id not in self._entries:
            return None
        run, size_bytes, expiry = self._entries.pop(saga_id)
        expiry.cancel()
        self._used_bytes -= size_bytes
        return run

    def saga_ids(self) -> dict[str, list[str]]:
        """Return the ids of the cached sagas, by the names of their definitions."""
        saga_ids: dict[str, list[str]] = {}
        for run, _, _ in self._entries.values():
            saga_ids.setdefault(run.scope.saga, []).append(run.saga_id)
        return saga_ids

    async def clear(self) -> None:
        """Evict every run, and wait until their tasks have ended."""
        for saga_id in list(self._entries):
            self.evict(saga_id)
        await asyncio.gather(*self._closing)

    def evict(self, saga_id: str) -> None:
        """Close a saga's run in the background, if it is cached."""
        if run := self.take(saga_id):
            task = asyncio.create_task(run.close(), name="close a cached run")
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)
