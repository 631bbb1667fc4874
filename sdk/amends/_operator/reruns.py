"""Reruns the rolled-back sagas that match filters, for the CLI and the console.

Each saga gets an ordinary `RerunSaga`, which starts nothing the second time. So a run can be cancelled, repeated or
overlapped by another. A run lists its sagas before it starts any.
"""

from __future__ import annotations

from collections import Counter
from copy import deepcopy
from typing import NamedTuple

from amends._client.filters import has_wanted_failure, require_filtered
from amends._operator.bulk import DEFAULT_RATE_PER_S, PAGE_SIZE, Caller, PacedRun, is_fatal
from amends._operator.errors import USAGE, CommandError
from amends.errors import CoordinatorError
from amends.v1.operator_service_pb2 import RerunSagaRequest
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import ListSagasRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub


class Cause(NamedTuple):
    """Why sagas rolled back. `step` has no index of a fan-out's item, and is empty for a cause such as a timeout."""

    definition: str
    step: str
    reason: str


class BulkRerun(PacedRun):
    """Call `select`, then `apply`. A saga that already has a rerun counts as skipped.

    Attributes:
        causes: The number of selected sagas by cause.
        left_out: The number of sagas that match the filters but are not selected, by what they are.
        newest_update_ns: When the last of the selected sagas was written.
    """

    concurrency = 1  # sagas that share a lock keep their order

    def __init__(self, caller: Caller, command: RerunSagaRequest, *, rate_per_s: float = DEFAULT_RATE_PER_S) -> None:
        super().__init__(caller, rate_per_s=rate_per_s)
        self._command = command
        self.causes = Counter[Cause]()
        self.left_out = Counter[str]()
        self.newest_update_ns = 0

    async def select(self, filters: ListSagasRequest) -> None:
        """List the compensated sagas that match, and set `progress.total`."""
        if set(filters.states) - {Saga.STATE_COMPENSATED}:
            raise CommandError("Invalid --state: only compensated sagas can be rerun.", exit_code=USAGE)
        request = deepcopy(filters)
        request.states[:] = [Saga.STATE_COMPENSATED]
        request.page_size = PAGE_SIZE
        # An older node ignores these two filters, so they are applied here too.
        required = deepcopy(filters)
        required.failure_step = ""
        required.failure_reason = ""

        list_sagas = SagaServiceStub(self._caller.channel).ListSagas
        while True:
            page = await self._call(list_sagas, request)
            require_filtered(required, page)
            for saga in page.sagas:
                if has_wanted_failure(filters, saga):
                    cause = Cause(saga.definition_name, saga.failure.step.partition(".")[0], saga.failure.reason)
                    self._add(saga, cause)
            if not page.next_page_token:
                break
            request.page_token = page.next_page_token
        self._saga_ids.reverse()

    def _add(self, saga: Saga, cause: Cause) -> None:
        if kind := _kind_to_leave_out(saga):
            self.left_out[kind] += 1
            return
        self._saga_ids.append(saga.saga_id)
        self.causes[cause] += 1
        self.newest_update_ns = max(self.newest_update_ns, saga.update_time.ToNanoseconds())
        self.progress.total += 1

    async def _apply_to(self, saga_id: str) -> None:
        request = deepcopy(self._command)
        request.saga_id = saga_id
        if not request.validate_only:
            await self._pace()
        try:
            response = await self._call(self._operator.RerunSaga, request)
        except CoordinatorError as error:
            if is_fatal(error):
                raise
            self.progress.refused[saga_id] = error
            return
        if response.started:
            self.progress.applied += 1
        else:
            self.progress.skipped += 1


def was_stopped(saga: Saga) -> bool:
    """Whether someone aborted or terminated a saga, or the child that failed it. A customer may have cancelled it."""
    is_from_participant = bool(saga.failure.status_code)  # ABORTED is a gRPC status code too
    return saga.abort_requested or (saga.failure.reason in ("ABORTED", "TERMINATED") and not is_from_participant)


def _kind_to_leave_out(saga: Saga) -> str:
    if saga.parent_saga_id:
        return "child sagas"
    if saga.original_saga_id:
        return "reruns"
    return "aborted or terminated sagas" if was_stopped(saga) else ""
