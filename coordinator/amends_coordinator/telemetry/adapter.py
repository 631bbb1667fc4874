"""The telemetry adapter that adds metrics and traces to logging."""

from collections.abc import Callable, Sequence

from amends_coordinator.core.model.decision import Decision
from amends_coordinator.core.model.ids import Instant
from amends_coordinator.core.model.saga import Attempt, DeadLetter, Intent, Saga
from amends_coordinator.logger import get_logger
from amends_coordinator.ports.telemetry import Telemetry
from amends_coordinator.telemetry import names
from amends_coordinator.telemetry.runs import began_run
lazy from amends_coordinator.telemetry.metrics import Metrics
lazy from amends_coordinator.telemetry.tracing import SagaTraces

_log = get_logger("amends")


class ErrorGuard:
    """Calls a function, and returns None if it raises. Only the first error is logged, or every call would log it."""

    _error_logged = False

    def __call__[T](self, function: Callable[..., T], *arguments: object) -> T | None:
        try:
            return function(*arguments)
        except Exception as error:  # noqa: BLE001 - telemetry must not disturb a saga
            if not self._error_logged:
                self._error_logged = True
                _log.error(names.EXPORT_FAILED, exc_info=error)
            return None


class ExportingTelemetry:
    """Forwards each event to `inner`, then records it. Export errors never reach the engine."""

    records_attempts = True

    def __init__(self, inner: Telemetry, *, metrics: Metrics, traces: SagaTraces | None) -> None:
        self._inner = inner
        self._metrics = metrics
        self._traces = traces
        self._safely = ErrorGuard()

        # These events have no metric and no span.
        self.intent_moved = inner.intent_moved
        self.call_not_sent = inner.call_not_sent
        self.signal_ignored = inner.signal_ignored
        self.saga_unreadable = inner.saga_unreadable
        self.sagas_purged = inner.sagas_purged
        self.sagas_deleted = inner.sagas_deleted
        self.retention_failed = inner.retention_failed
        self.participant_announced = inner.participant_announced
        self.participant_unreadable = inner.participant_unreadable
        self.participant_left = inner.participant_left
        self.schedule_failed = inner.schedule_failed

    def periods_missed(self, schedule: str, saga_ids: Sequence[str], *, has_key: bool) -> None:
        self._inner.periods_missed(schedule, saga_ids, has_key=has_key)
        if has_key:  # A gauge has the periods of declared schedules.
            self._safely(self._metrics.key_periods_missed, schedule, len(saga_ids))

    def saga_started(self, saga: Saga) -> None:
        self._inner.saga_started(saga)
        self._safely(self._metrics.saga_started, saga)
        if self._traces is not None:
            self._safely(self._traces.saga_started, saga)

    def saga_written(self, before: Saga, decision: Decision) -> None:
        if before.plan.is_function or self._inner.records_attempts:
            self._inner.saga_written(before, decision)
        if before.plan.is_function:
            self._safely(self._metrics.function_written, before, decision.saga)
        if self._traces is not None:
            self._safely(self._traces.saga_written, before, decision)

    def saga_moved(self, saga: Saga) -> None:
        self._inner.saga_moved(saga)
        self._safely(self._metrics.saga_moved, saga)

    def attempt_ended(self, saga: Saga, intent: Intent, attempt: Attempt, ended_time: Instant) -> None:
        self._inner.attempt_ended(saga, intent, attempt, ended_time)
        if not (saga.plan.is_function and began_run(intent, attempt)):  # `function_written` counts those
            self._safely(self._metrics.attempt_ended, intent, attempt, ended_time)

    def dead_letter_opened(self, saga: Saga, letter: DeadLetter) -> None:
        self._inner.dead_letter_opened(saga, letter)
        self._safely(self._metrics.letters_opened, letter.reason, 1)

    def late_answer(self, saga: Saga) -> None:
        self._inner.late_answer(saga)
        self._safely(self._metrics.late_answers.add, 1)

    def executor_failed(self, saga_id: str, error: BaseException) -> None:
        self._inner.executor_failed(saga_id, error)
        self._safely(self._metrics.executor_failures.add, 1)

    def request_refused(self, method: str, reason: str) -> None:
        self._inner.request_refused(method, reason)
        self._safely(self._metrics.request_refused, method, reason)

    def ledger_unavailable(self, error: BaseException) -> None:
        self._inner.ledger_unavailable(error)
        self._safely(self._metrics.failed_sweeps.add, 1)
