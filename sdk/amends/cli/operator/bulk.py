"""Sends many commands through the public API, for the CLI and the console. `BulkRun` retries or resolves dead letters.

Each dead letter gets an ordinary command, with its own transaction and audit entry. The coordinator refuses a command
for a closed dead letter, so a run can be cancelled, repeated or overlapped by another. A run lists its dead letters
before it changes any, so it does not retry a call that parks again.
"""

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from dataclasses import dataclass, field

import grpc

from amends import errors
from amends._client.connection.channel import Backoff
from amends._client.rpc.doubt import Doubt
from amends._text.formats import micros
from amends.cli.operator.connection import Connection
from amends.cli.operator.errors import UsageError
from amends.v1.operator_service_pb2 import (
    ListAuditEntriesRequest,
    ListDeadLettersRequest,
    ResolveDeadLetterRequest,
    RetryDeadLetterRequest,
)
from amends.v1.saga_pb2 import DeadLetter

DEFAULT_RATE_PER_S = 50.0
CONCURRENCY = 32
PAGE_SIZE = 1_000
CHECK_LIMIT = 2_000
"""A preview asks for the offers of this many dead letters, because the coordinator reads the saga of each."""
RESOLVE_TIMEOUT_S = 120.0  # the coordinator may call the participant's lookup first
CONNECT_LIMIT_S = 3.0
OUTAGE_LIMIT_S = 30.0
ORDER_WAIT_S = 10.0
"""How long a compensation waits for the retried compensation of a later step."""
ORDER_POLL_S = 0.25
CATCH_UP_S = 0.05
"""A run makes up for this much lost time, which covers timer delays but allows no burst after a stall."""

type Command = RetryDeadLetterRequest | ResolveDeadLetterRequest

_FATAL = (
    errors.CoordinatorUnavailableError,
    errors.NotACoordinatorError,
    errors.NotYetError,
    errors.PermissionDeniedError,
    errors.UnauthenticatedError,
)


@dataclass(slots=True)
class BulkProgress:
    """The counts of a run. `skipped` commands had nothing left to do. `refused` maps ids to errors."""

    total: int = 0
    applied: int = 0
    skipped: int = 0
    refused: dict[str, errors.CoordinatorError] = field(default_factory=dict[str, errors.CoordinatorError])

    @property
    def done(self) -> int:
        return self.applied + self.skipped + len(self.refused)


class RateLimitedRun(ABC):
    """Sends commands for a list of sagas at a limited rate. A subclass fills the list and sets `progress.total`.

    Args:
        api: The connection.
        rate_per_s: The maximum number of commands per second.

    Raises:
        CommandError: The rate is not a positive number.
    """

    concurrency = CONCURRENCY

    def __init__(self, api: Connection, *, rate_per_s: float) -> None:
        if not 0 < rate_per_s < math.inf:
            raise UsageError(f"Cannot start: the rate must be a positive number, got {rate_per_s}.")
        self._api = api
        self._interval_s = 1 / rate_per_s
        self._next_s = 0.0
        self._turn_lock = asyncio.Lock()
        self._saga_ids: list[str] = []
        self._workers_in_flight: set[object] = set()
        self.is_stopping = False
        self.progress = BulkProgress()

    async def apply(self, on_progress: Callable[[], None] = lambda: None) -> BulkProgress:
        """Send the command for each selected saga, in order.

        Cancel the task to stop. After a cancellation or an error, the commands in flight finish and are counted, unless
        the task is cancelled again.

        Raises:
            CoordinatorError: The coordinator stays unavailable, or rejects the credentials or the command's arguments.
        """
        self._next_s = asyncio.get_running_loop().time()
        sagas = self._selected_ids()
        workers = {
            asyncio.create_task(self._work(sagas, on_progress), name="bulk command") for _ in range(self.concurrency)
        }
        try:
            ended, _ = await asyncio.wait(workers, return_when=asyncio.FIRST_EXCEPTION)
        finally:
            self.is_stopping = True
            for worker in workers - self._workers_in_flight:
                worker.cancel()
            await asyncio.gather(*workers, return_exceptions=True)

        for worker in ended:
            worker.result()
        return self.progress

    def _selected_ids(self) -> Iterator[str]:
        return iter(self._saga_ids)

    async def _work(self, sagas: Iterator[str], on_progress: Callable[[], None]) -> None:
        for saga_id in sagas:
            await self._apply_to(saga_id)
            self._workers_in_flight.discard(asyncio.current_task())
            on_progress()
            if self.is_stopping:
                return

    @abstractmethod
    async def _apply_to(self, saga_id: str) -> None:
        """Send one saga's commands, and count their results in `progress`."""

    async def _wait_for_turn(self) -> None:
        """Wait for the next command's turn. From then on, a stop lets this worker go on until it has counted it."""
        self._workers_in_flight.discard(asyncio.current_task())
        if self.is_stopping:
            raise asyncio.CancelledError

        loop = asyncio.get_running_loop()
        async with self._turn_lock:
            await asyncio.sleep(self._next_s - loop.time())
            self._next_s = max(self._next_s, loop.time() - CATCH_UP_S) + self._interval_s
        self._workers_in_flight.add(asyncio.current_task())

    async def _call_for_saga[Request, Response](
        self, rpc: grpc.aio.UnaryUnaryMultiCallable[Request, Response], request: Request
    ) -> Response | errors.CoordinatorError:
        """Return an error that concerns only the request's saga, and raise any other."""
        doubt = Doubt(request)
        try:
            return await self._call(rpc, request, doubt=doubt)
        except errors.CoordinatorError as error:
            if _is_fatal(error):
                raise
            return doubt.error_for(error)

    async def _call[Request, Response](
        self,
        rpc: grpc.aio.UnaryUnaryMultiCallable[Request, Response],
        request: Request,
        timeout_s: float | None = None,
        *,
        doubt: Doubt | None = None,
    ) -> Response:
        """Retry through an outage. A coordinator that has never responded gets less time: the address may be wrong.

        Each other node gets an attempt whatever the limit, because one attempt at a frozen node can outlast it.
        """
        loop = asyncio.get_running_loop()
        backoff = Backoff()
        end_s = loop.time() + (OUTAGE_LIMIT_S if self.progress.total else CONNECT_LIMIT_S)
        spare_count = self._api.spare_count
        while True:
            try:
                return await self._api.call_once(rpc, request, timeout_s=timeout_s, doubt=doubt)
            except errors.CoordinatorUnavailableError as error:
                if self.is_stopping or (loop.time() >= end_s and spare_count <= 0):
                    raise
                spare_count -= 1
                await asyncio.sleep(backoff.next_s(error.retry_delay))
                # The run is stopped during an outage, and then the coordinator returns. It must get no more commands.
                if self.is_stopping:
                    raise


class BulkRun(RateLimitedRun):
    """One command for many dead letters: call `select`, then `apply`. A dry run calls only `select`.

    `command` is the request to send for each dead letter, without its `dead_letter_id`.

    Attributes:
        letters: The selected dead letters, oldest first. The first `CHECK_LIMIT` have offers, if `select` asked.
        terminated_count: The matching dead letters that `select` left out because their sagas were terminated.
    """

    def __init__(self, api: Connection, command: Command, *, rate_per_s: float = DEFAULT_RATE_PER_S) -> None:
        super().__init__(api, rate_per_s=rate_per_s)
        self._command = command
        self._by_saga: dict[str, list[str]] = {}
        self.letters: list[DeadLetter] = []
        self.terminated_count = 0

    async def select(self, filters: ListDeadLettersRequest, *, with_offers: bool = False) -> None:
        """List the open dead letters that match, and set `progress.total`. Leave out any that open meanwhile.

        A retry also leaves out those of terminated sagas, unless the filters name a saga or that reason.
        """
        request = deepcopy(filters)
        request.closed_too = False
        request.page_size = PAGE_SIZE
        request.page_token = ""

        until_us = 0
        letters: list[DeadLetter] = []
        while True:
            request.with_offers = with_offers and len(letters) < CHECK_LIMIT
            page = await self._call(self._api.operator.ListDeadLetters, request)
            # Only the first page has groups, and they count the dead letters of all pages.
            until_us = until_us or max((micros(group.newest_open_time) for group in page.groups), default=0)
            letters += (letter for letter in page.dead_letters if not until_us or micros(letter.open_time) <= until_us)
            self.progress.total = len(letters)
            request.page_token = page.next_page_token
            if not request.page_token:
                break

        is_named = filters.saga_id or DeadLetter.REASON_TERMINATED in filters.reasons
        takes_terminated = is_named or isinstance(self._command, ResolveDeadLetterRequest)
        self.keep(letter for letter in letters if takes_terminated or letter.reason != DeadLetter.REASON_TERMINATED)
        self.terminated_count = len(letters) - len(self.letters)

    def keep(self, letters: Iterable[DeadLetter]) -> None:
        """Make these dead letters the selection."""
        self.letters = list(letters)
        self._by_saga = {}
        for letter in self.letters:
            self._by_saga.setdefault(letter.saga_id, []).append(letter.dead_letter_id)
        self._saga_ids = list(self._by_saga)
        self.progress.total = len(self.letters)

    async def _apply_to(self, saga_id: str) -> None:
        """The coordinator accepts a compensation's retry only after those of later steps have finished."""
        letter_ids = self._by_saga[saga_id]
        loop = asyncio.get_running_loop()
        wait_until_s = -math.inf
        doubts = {letter_id: Doubt(self._command) for letter_id in letter_ids}
        while True:
            blocked: dict[str, errors.CoordinatorError] = {}
            for letter_id in letter_ids:
                error = await self._send(letter_id, doubts[letter_id])
                if error is None:
                    self.progress.applied += 1
                elif error.reason == "DEAD_LETTER_CLOSED":
                    self.progress.skipped += 1
                elif error.reason == "RETRY_OUT_OF_ORDER":
                    blocked[letter_id] = doubts[letter_id].error_for(error)
                    continue
                else:
                    self.progress.refused[letter_id] = doubts[letter_id].error_for(error)
                    continue
                # A closed dead letter may unblock the others, so the wait begins again.
                wait_until_s = loop.time() + ORDER_WAIT_S

            if not blocked or loop.time() >= wait_until_s:
                self.progress.refused.update(blocked)
                return
            letter_ids = list(blocked)
            await asyncio.sleep(ORDER_POLL_S)

    async def _send(self, letter_id: str, doubt: Doubt) -> errors.CoordinatorError | None:
        """Send one command. Return an error that concerns only this dead letter, and raise any other."""
        request = deepcopy(self._command)
        request.dead_letter_id = letter_id
        # Each response would otherwise list all of the saga's dead letters.
        request.omit_saga = True

        await self._wait_for_turn()
        try:
            if isinstance(request, RetryDeadLetterRequest):
                await self._call(self._api.operator.RetryDeadLetter, request, doubt=doubt)
            else:
                await self._call(self._api.operator.ResolveDeadLetter, request, RESOLVE_TIMEOUT_S, doubt=doubt)
        except errors.CoordinatorError as error:
            if _is_fatal(error):
                raise
            # A busy coordinator applies a command after its deadline, and the repeat finds the dead letter closed.
            if doubt.reasons and error.reason == "DEAD_LETTER_CLOSED" and await self._is_audited(request):
                return None
            return error
        return None

    async def _is_audited(self, command: Command) -> bool:
        saga_id, _, _ = command.dead_letter_id.partition("/")
        log = await self._call(self._api.operator.ListAuditEntries, ListAuditEntriesRequest(saga_id=saga_id))
        applied = {(entry.dead_letter_id, entry.reason) for entry in log.audit_entries}
        return (command.dead_letter_id, command.reason) in applied


def _is_fatal(error: errors.CoordinatorError) -> bool:
    """Whether every other command of a run would fail in the same way."""
    return isinstance(error, _FATAL) or error.reason == "INVALID_REQUEST"


class Job:
    """A run in the console's background, which outlives the browser tab.

    It covers what its dry run showed, and nothing newer. It continues after the user signs out, and
    ends early if the user stops it, the token expires or the console stops.
    """

    def __init__(self, run: RateLimitedRun, *, verb: str, reason: str) -> None:
        self.run = run
        self.progress = run.progress
        self.verb = verb
        self.reason = reason
        self.state = "RUNNING"
        self.error = ""
        self._task = asyncio.create_task(run.apply(), name=f"bulk {verb}")
        self._task.add_done_callback(self._record_end)

    async def stop(self, timeout_s: float | None = None) -> None:
        """Send no further command, and wait for those in flight. They go on after the timeout."""
        if not self._task.cancelling():
            self._task.cancel()
        await asyncio.wait([self._task], timeout=timeout_s)

    def _record_end(self, _: object) -> None:
        if self._task.cancelled():
            self.state = "STOPPED"
        elif (error := self._task.exception()) is not None:
            self.state = "FAILED"
            self.error = str(error)
        elif self.progress.refused:
            self.state = "PARTLY_FAILED" if self.progress.applied else "FAILED"
        else:
            self.state = "FINISHED"
