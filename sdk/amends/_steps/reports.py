"""The reports of one attempt, and the rules for a handler that was told to stop or has a checkpoint.

A handler's end proves that its work has stopped only if no task or thread of it may go on. The attempt ends like a
broken call if `StepStopped` comes from another task without a task group, as through `asyncio.gather`, or from one of
several threads that report. `Rejected` and `TryLater` prove nothing in those cases either.

If another task has reported, or another thread that is still alive, a thread may be in the middle of a piece. The
worker then waits for one heartbeat before it confirms a stop or a refusal, except during its own shutdown. So it does
if a stop has cancelled a task, because that task may have awaited a thread.

The worker also waits, for up to that heartbeat, for each task that has inherited the attempt's context variables. It
cancels none, because a piece of work looks the same as the reader of a connection that the handler has opened, which
later steps need. If such a task is still running after the wait, the attempt proves nothing.
"""

import asyncio
import math
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, TypeForm
from weakref import WeakSet

from google.protobuf.message import DecodeError, Message

from amends._payloads import Reading, from_message, is_large, message_class, to_message
from amends._payloads.annotations import type_of
from amends._payloads.derive import declares_removed_fields
from amends._payloads.public_json import public_json
from amends._protocol.long_steps import CHECKPOINT_LIMIT_BYTES
from amends._protocol.payloads.marks import has_undeclared_field
from amends._protocol.payloads.wrappers import BOX_PREFIX, unwrap_named
from amends._steps.refusals import (
    NotDone,
    OutcomeUnknownError,
    Rejected,
    StepStopped,
    TryLater,
    UnreadableCheckpointError,
    leaves_of,
)
from amends._steps.step_tasks import StepTasks
from amends._warnings.emitting import emit
from amends._warnings.entries.steps import UNWATCHED_REPORTS
from amends.errors import DefinitionError, UnreadablePayloadError, WrongMessageError
from amends.internal.v1alpha1.long_step_service_pb2 import HandlerEnding, WatchAttemptRequest, WatchAttemptResponse

UNWATCHED_S = 10.0
"""A coordinator that has not asked about an attempt by now is not going to."""

_REFUSALS = (
    HandlerEnding.HANDLER_ENDING_REFUSED,
    HandlerEnding.HANDLER_ENDING_TRY_LATER,
    HandlerEnding.HANDLER_ENDING_POLLING,
)

report_hooks: ContextVar[tuple[Callable[[Reports], None], ...]] = ContextVar("amends_report_hooks", default=())
"""A rehearsal's hooks. A long step calls them when it begins, and at the end of each report that lets it go on."""


class Reports:
    """The handler's threads and tasks write the reports, and the server reads them. Each value is replaced whole.

    Args:
        step: The step's name.
        now: The clock, in seconds.
        heartbeat_s: 0 for a step that has none. Nobody reads its reports, but it can still be stopped.
        checkpoint: The one that the coordinator has sent.

    Attributes:
        must_stop: The next report raises `StepStopped`.
        has_raised: A report has done so.
        tasks: The tasks of an async handler with a heartbeat.
        shutdown: Set once the server has been asked to stop.
        has_loose_tasks: The handler has stopped, but some of its tasks or threads may go on.
        is_waiting: It has ended, and its reply waits for its tasks or threads. That does not count as silence.
        has_refused: It has raised `Rejected`, or any refusal beside its other tasks.
        ending: How it has ended, for the last report.
    """

    must_stop = False
    has_raised = False
    tasks: StepTasks | None = None
    shutdown: asyncio.Event | None = None
    has_loose_tasks = False
    is_waiting = False
    has_refused = False
    ending = HandlerEnding.HANDLER_ENDING_UNSPECIFIED
    _subtask_stops: tuple[StepStopped, ...] = ()
    _tasks_at_stop: Sequence[asyncio.Task[object]] = ()

    def __init__(
        self, step: str, now: Callable[[], float], heartbeat_s: float = 0.0, checkpoint: bytes | None = None
    ) -> None:
        self.heartbeat_s = heartbeat_s
        self.checkpoint = checkpoint
        self._step = step
        self._now = now
        self._progress = ""
        self._read_kind: Any = None
        self._began_s = now()
        self._reported_s = self._began_s
        self._is_watched = False
        self._permit_end_s = math.inf
        self._is_stopped_by_thread: dict[int, bool] = {}
        self._reporting_tasks = WeakSet[asyncio.Task[object]]()
        self._other_threads = set[threading.Thread]()
        self._has_subtask_reported = False
        self._hooks = report_hooks.get() if heartbeat_s else ()
        self._call_hooks()

    def _call_hooks(self) -> None:
        for hook in self._hooks:
            hook(self)

    @property
    def silent_s(self) -> float:
        """The time since the latest report."""
        return 0.0 if self.is_waiting else max(0.0, self._now() - self._reported_s)

    @property
    def worked_s(self) -> float:
        """The time since the attempt began."""
        return self._now() - self._began_s

    @property
    def has_given_up(self) -> bool:
        """Whether the handler has stopped or refused, which tells the coordinator that its work has ended."""
        return self.has_raised or self.has_refused or self.ending in _REFUSALS

    @property
    def may_have_left_threads(self) -> bool:
        """Whether a thread may still be in a piece of work, although the handler has stopped or refused.

        Cancelling a task does not stop its `asyncio.to_thread`, and a pool that the handler has not shut down goes on.
        """
        has_refused = self.ending in _REFUSALS
        is_parallel = self._has_subtask_reported or any(thread.is_alive() for thread in self._other_threads.copy())
        has_cancelled = any(task.cancelled() for task in self._tasks_at_stop)
        return (self.has_raised or has_refused) and (is_parallel or has_cancelled)

    def running_tasks(self) -> list[asyncio.Task[object]]:
        """Return the unfinished tasks that an async handler or its tasks have started. This scans the whole loop."""
        return [] if self.tasks is None else self.tasks.running()

    def report(self, progress: object, checkpoint: object, *, has_call_ended: bool, thread_id: int | None) -> None:
        """See `StepContext.report`. `thread_id` is that of a sync handler."""
        if thread_id not in (None, threading.get_ident()):
            self._other_threads.add(threading.current_thread())

        now_s = self._now()
        if not self.has_raised:  # The cleanup has one heartbeat, even if it goes on reporting.
            self._store(progress, checkpoint)
            self._reported_s = now_s
        if self.heartbeat_s and not self._is_watched and now_s - self._began_s > UNWATCHED_S:
            emit(UNWATCHED_REPORTS(self._step))

        if self.has_raised or self.must_stop or has_call_ended or now_s >= self._permit_end_s:
            if not self.has_raised:
                self._tasks_at_stop = self.running_tasks()
            self.has_raised = True
            stop = StepStopped(f"step {self._step} must stop")
            self._record_reporter(stop)
            raise stop
        self._record_reporter(None)
        self._call_hooks()

    def _record_reporter(self, stop: StepStopped | None) -> None:
        """Remember a report from a task or a thread that an async handler has started, and may not wait for."""
        if self.tasks is None:
            return
        try:
            task = asyncio.current_task()
        except RuntimeError:  # A thread has no event loop.
            self._is_stopped_by_thread[threading.get_ident()] = stop is not None
            self._other_threads.add(threading.current_thread())
            return
        if task is not None and not self.tasks.is_awaited(task):
            self._reporting_tasks.add(task)
            self._has_subtask_reported = True
        if stop is not None and task is not self.tasks.own_task:
            self._subtask_stops += (stop,)

    def _store(self, progress: object, checkpoint: object) -> None:
        """Keep both values or neither."""
        text = self._progress if progress is None else public_json(progress, f"the progress of step {self._step}")
        if checkpoint is not None:
            self.checkpoint = self._encoded(checkpoint)
        self._progress = text

    def _encoded(self, checkpoint: object) -> bytes:
        what = f"the checkpoint of step {self._step}"
        message = None
        if self._read_kind is not None:
            # The value alone does not say that it is a `TypedDict`, a `Page[str]` or one of a union. Its reader does.
            with suppress(WrongMessageError):
                message = _checkpoint_message(self._read_kind, checkpoint, what)
        if message is None:
            kind = type_of(checkpoint)
            message_class(kind, what)  # Its error names the checkpoint.
            message = _checkpoint_message(kind, checkpoint, what)

        data = message.SerializeToString(deterministic=True)
        if len(data) > CHECKPOINT_LIMIT_BYTES:
            raise DefinitionError(
                f"{what} has {len(data):,} bytes, and the limit is {CHECKPOINT_LIMIT_BYTES}: report a position, such "
                "as a count or an id, and keep the data elsewhere"
            )
        return data

    def read_checkpoint[T](self, kind: TypeForm[T]) -> T | None:
        """See `StepContext.last_checkpoint`."""
        message_type = message_class(kind, f"the checkpoint of step {self._step}")
        self._read_kind = kind
        if self.checkpoint is None:
            return None
        with suppress(DecodeError, UnreadablePayloadError):
            message = message_type.FromString(self.checkpoint)
            if has_undeclared_field(message, None):
                unwrap_named(message, BOX_PREFIX, self.checkpoint)

            # A class could take another type's checkpoint for its own defaults, or drop a part of the position.
            if declares_removed_fields(message) or not has_undeclared_field(message, None):
                return from_message(kind, message, Reading.UNDO)
        raise UnreadableCheckpointError(
            f"the checkpoint of step {self._step} does not fit {kind!r}, and beginning again could repeat its work. "
            "Catch UnreadablePayloadError, and read the checkpoint as its old type or begin again"
        )

    def watch(self, request: WatchAttemptRequest) -> None:
        """Apply a coordinator's `WatchAttempt` request."""
        self._is_watched = True
        self._permit_end_s = self._now() + request.permit_s if request.HasField("permit_s") else math.inf
        if request.stop:
            self.must_stop = True

    def latest(self) -> WatchAttemptResponse:
        return WatchAttemptResponse(
            heartbeat_s=self.heartbeat_s,
            silent_s=self.silent_s,
            progress=self._progress,
            checkpoint=self.checkpoint,
            ending=self.ending,
        )

    def review(self, error: BaseException | None, open_write: str | None) -> BaseException | None:
        """Return the exception that ends the call, given the handler's own. None means that it returned.

        A handler that has swallowed `StepStopped` has done only part of its work, so its result does not count. A
        failure of its cleanup stays a failure. `open_write` names a request that may still take effect.
        """
        if advice := self._advice_on_loose_tasks(error):
            self.has_loose_tasks = True
            return OutcomeUnknownError(f"the step has stopped, but other parts of it may go on: {advice}")
        if self._has_stopped(error):
            if open_write is None:
                return StepStopped(f"step {self._step} has stopped")
            return OutcomeUnknownError(f"the step has stopped, but {open_write} may still take effect")

        # `amends.http` has replaced a refusal that came after one of its requests.
        refusal = (error.rejection or error.try_later) if isinstance(error, OutcomeUnknownError) else error
        self.has_refused |= isinstance(refusal, Rejected)
        self.ending = self._ending_of(error, refusal, open_write)
        if isinstance(refusal, NotDone) and self.checkpoint is not None:
            return after_part_of_work(refusal)
        return error

    def _has_stopped(self, error: BaseException | None) -> bool:
        if self.has_raised:
            return error is None or _is_clean_stop(error)
        # Under systemd, the worker's SIGTERM also ends the step's ffmpeg, and the handler then blames the file.
        return isinstance(error, Rejected) and not error.sealed and self._is_shutting_down and self._has_ended(error)

    @property
    def _is_shutting_down(self) -> bool:
        return self.shutdown is not None and self.shutdown.is_set()

    def _ending_of(
        self, error: BaseException | None, refusal: BaseException | None, open_write: str | None
    ) -> HandlerEnding.ValueType:
        if open_write is None and self._has_ended(refusal):
            if error is None:
                return HandlerEnding.HANDLER_ENDING_RETURNED
            if isinstance(refusal, Rejected):
                return HandlerEnding.HANDLER_ENDING_REFUSED
            if isinstance(refusal, TryLater) and self.checkpoint is not None:
                is_poll = refusal.polling
                return HandlerEnding.HANDLER_ENDING_POLLING if is_poll else HandlerEnding.HANDLER_ENDING_TRY_LATER
        if self._is_shutting_down and error is not None:
            return HandlerEnding.HANDLER_ENDING_SHUT_DOWN
        return HandlerEnding.HANDLER_ENDING_UNSPECIFIED

    def _has_ended(self, error: BaseException | None) -> bool:
        """Whether nothing suggests that the handler's tasks or threads outlive it.

        `asyncio.gather` raises the first exception of its tasks, while the others go on.
        """
        siblings = self.tasks.running_siblings(error) if self.tasks and isinstance(error, NotDone) else []
        may_have_left_threads = error is not None and len(self._is_stopped_by_thread) > 1
        return not may_have_left_threads and all(task.done() for task in (*siblings, *self._reporting_tasks))

    def _advice_on_loose_tasks(self, error: BaseException | None) -> str | None:
        """Return the cure, if the handler's end does not prove that all of its work has stopped."""
        if error in self._subtask_stops:
            # `asyncio.gather` raises its first exception while its other tasks go on. A task group wraps it instead.
            return "use asyncio.TaskGroup for gather, and asyncio.timeout for wait_for"
        if set(self._is_stopped_by_thread.values()) == {True, False}:
            # One thread has stopped, and another has not heard of it. Not even a task group waits for that one.
            return "run parallel threads in a `def` step, with ThreadPoolExecutor.map"
        return None


class RefusedMidwayError(OutcomeUnknownError):
    """Replaces a refusal after a part of the work. It is no failure of the handler, so it is not logged."""


def after_part_of_work(refusal: NotDone) -> OutcomeUnknownError:
    """Return the error that replaces a refusal, whose own status would say that nothing has happened."""
    if isinstance(refusal, Rejected):
        doubt = RefusedMidwayError(refusal.message)
        doubt.rejection = refusal
        return doubt
    if isinstance(refusal, TryLater):
        doubt = RefusedMidwayError(refusal.message)
        doubt.retry_after = refusal.retry_after
        return doubt
    return OutcomeUnknownError(f"{refusal} (after part of the work)")


def _is_clean_stop(error: BaseException) -> bool:
    """Whether a stopped handler raised nothing but that stop, or a refusal. A task group may have wrapped it."""
    return all(isinstance(leaf, StepStopped | NotDone) for leaf in leaves_of(error))


def _checkpoint_message(kind: type, checkpoint: object, what: str) -> Message:
    if is_large(kind, checkpoint):
        raise DefinitionError(f"{what} is far above the limit of {CHECKPOINT_LIMIT_BYTES} bytes")
    return to_message(kind, checkpoint, what)
