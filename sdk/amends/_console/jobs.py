"""A bulk command that runs in the background, so that it outlives the browser tab.

It covers the dead letters of its dry run, and none that opened later. It continues after the user signs out, and ends
early if the user stops it, the token expires or the console stops.
"""

from __future__ import annotations

import asyncio

from amends._operator.bulk import BulkRun


class Job:
    def __init__(self, run: BulkRun, *, verb: str, reason: str) -> None:
        self.progress, self.verb, self.reason = run.progress, verb, reason
        self.state, self.error = "RUNNING", ""
        self._task = asyncio.create_task(run.apply(), name=f"bulk {verb}")
        self._task.add_done_callback(self._record_end)

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])

    def _record_end(self, _: object) -> None:
        if self._task.cancelled():
            self.state = "STOPPED"
        elif (error := self._task.exception()) is not None:
            self.state, self.error = "FAILED", str(error)
        else:
            self.state = "FINISHED"
