"""Aborts the sagas that match filters, for the CLI and the console.

Each saga gets an ordinary `AbortSaga`. A run leaves out the aborted sagas, so it can be stopped and repeated.
"""

import math
from copy import deepcopy

from amends._client.batches import AbortQueue, select_for_abort
from amends.cli.operator.bulk import RateLimitedRun
from amends.cli.operator.connection import Connection
from amends.errors import CoordinatorError, PastPointOfNoReturnError
from amends.v1.saga_service_pb2 import AbortSagaRequest, ListSagasRequest

ABORT_RATE_PER_S = 500.0
"""This is above the rate of the other bulk commands, because sagas go on committing until their abort arrives."""


class BulkAbort(RateLimitedRun):
    """Call `select`, then `apply`. A saga past its point of no return counts as skipped.

    Attributes:
        child_count: The matching children that `select` left to their parents.
        newest_start_ns: When the last of the selected sagas has started.
        pending_count: The applied aborts that take effect only if a pivot in flight is rejected.
    """

    def __init__(self, api: Connection, command: AbortSagaRequest, *, rate_per_s: float = ABORT_RATE_PER_S) -> None:
        super().__init__(api, rate_per_s=rate_per_s)
        self._command = command
        self._queue = AbortQueue()
        self.child_count = 0
        self.newest_start_ns = 0
        self.pending_count = 0

    async def select(self, filters: ListSagasRequest, *, until_ns: float = math.inf) -> None:
        """List the sagas, and set `progress.total`. Leave out any that have started after `until_ns`."""
        selection = await select_for_abort(self._api, filters, until_ns)
        self._queue, _, self.child_count, self.newest_start_ns = selection
        self.progress.total = len(self._queue)

    def _selected_ids(self) -> AbortQueue:
        return self._queue

    async def _apply_to(self, saga_id: str) -> None:
        request = deepcopy(self._command)
        request.saga_id = saga_id
        request.allow_pending = True

        await self._wait_for_turn()
        result = await self._call_for_saga(self._api.sagas.AbortSaga, request)
        if isinstance(result, PastPointOfNoReturnError):
            self.progress.skipped += 1
            self._queue.note_late_abort()
        elif isinstance(result, CoordinatorError):
            self.progress.refused[saga_id] = result
        else:
            self.progress.applied += 1
            self.pending_count += result.saga.abort_pending
