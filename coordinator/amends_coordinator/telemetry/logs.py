"""Structured logging: dead letters at warning, outcomes and node events at info, every transition at debug.

A log line costs as much as a participant call, so the level is checked before fields are built. Payloads and labels are
never logged.
"""

import logging
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TextIO, cast

lazy import structlog
lazy from structlog.typing import EventDict, FilteringBoundLogger, Processor

from amends._protocol.saga_functions import FUNCTION_SILENT
from amends._warnings.repair import cause_name, repair_advice
from amends_coordinator.core.explanations.assumptions import explain_assumptions
from amends_coordinator.core.explanations.distrust import explained_error, is_distrusted
from amends_coordinator.core.functions.signals import untaken_signals
from amends_coordinator.core.guards import lost_fields
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.decision import Decision
from amends_coordinator.core.model.ids import Instant, StepName
from amends_coordinator.core.model.saga import POLLING, Attempt, DeadLetter, Intent, Saga
from amends_coordinator.core.model.states import Direction, IntentState, SagaState
from amends_coordinator.logger import get_logger
from amends_coordinator.ports.ledger import InstanceRow
from amends_coordinator.telemetry import names
from amends_coordinator.telemetry.runs import run_change

QUIET_S = 60.0  # between warnings about the same method
METHODS_REMEMBERED = 1_000
TEXT_LIMIT = 2_048

_ANSWERED = frozenset({IntentState.SUCCEEDED, IntentState.NOTHING_TO_UNDO, IntentState.PARKED})
_CHECK_UNDO = (
    "if the action ran and the handler needs these fields, undo the work manually;"
    " if the handler finds its work by the action's key, declare by_key=True on the step"
)


class LogTelemetry:
    """Implements the telemetry port with log lines."""

    records_attempts = False

    def __init__(self, logger: FilteringBoundLogger | None = None, *, cli_address: str = "") -> None:
        self._cli_address = cli_address
        self._log: FilteringBoundLogger = get_logger("amends") if logger is None else logger
        # An application may change the level while its embedded coordinator runs.
        self._logs_debug = partial(self._log.is_enabled_for, logging.DEBUG)
        self._logs_info = partial(self._log.is_enabled_for, logging.INFO)
        self._quiet_until_s: dict[str, float] = {}
        self._in_outage = False

    def saga_started(self, saga: Saga) -> None:
        if self._logs_debug():
            self._log.debug(names.SAGA_STARTED, **_saga_fields(saga))
        self._report_queued_calls(saga)

    def _report_queued_calls(self, saga: Saga) -> None:
        """A saga's first calls are inserted with it, so the engine does not report them as moved."""
        for intent in saga.pending:
            if intent.waits_for:
                self.intent_moved(saga, intent)

    def saga_written(self, before: Saga, decision: Decision) -> None:
        """Log a failed run. `saga_moved` and `intent_moved` cover the other changes."""
        run = run_change(before, decision.saga)
        if not (run and run.has_failed):
            return

        if run.attempt.reason == FUNCTION_SILENT and run.launch.refusals == 1:  # Any killed process causes one.
            log = self._log.info
        elif self._is_first_in_a_minute(f"{before.plan.name} {run.attempt.reason}"):
            log = self._log.warning
        else:
            return
        log(
            names.RUN_FAILED,
            **_saga_fields(before),
            reason=run.attempt.reason,
            error=run.launch.last_error[:TEXT_LIMIT],
        )

    def saga_moved(self, saga: Saga) -> None:
        if saga.state.ended:
            if self._logs_info():
                self._log.info(names.SAGA_ENDED, **_saga_fields(saga), **_outcome_fields(saga))
            if saga.unproven:
                self._report_unproven(saga)
            if untaken := untaken_signals(saga):
                signals = ", ".join(dict.fromkeys(untaken))
                self._log.warning(names.SIGNALS_UNTAKEN, **_saga_fields(saga), signals=signals, count=len(untaken))
        elif saga.state is SagaState.COMPENSATION_FAILED:
            self._log.warning(names.SAGA_NEEDS_ATTENTION, **_saga_fields(saga), **_outcome_fields(saga))
        elif self._logs_debug():
            self._log.debug(names.SAGA_MOVED, **_saga_fields(saga))

    def _report_unproven(self, saga: Saga) -> None:
        """Warn of each such saga, because someone may have to correct it, and its client may never read the result."""
        assumptions = explain_assumptions(saga)
        steps = dict.fromkeys(step for assumption in assumptions for step in assumption.steps)
        repair = " ".join(assumption.description for assumption in assumptions)
        self._log.warning(names.SAGA_UNPROVEN, **_saga_fields(saga), steps=", ".join(steps)[:TEXT_LIMIT], repair=repair)

    def intent_moved(self, saga: Saga, intent: Intent) -> None:
        if intent.state is IntentState.FAILED:
            self._log.warning(names.STEP_FAILED, **_saga_fields(saga), step=intent.step, status_code=intent.last_code)
        elif intent.waits_for and self._is_first_in_a_minute(f"queued {intent.method}"):
            self._log.info(names.CALLS_QUEUED, method=intent.method, waits_for=intent.waits_for)
        elif intent.direction is Direction.COMPENSATION and intent.state in _ANSWERED and intent.attempt:
            self._report_lost_fields(saga, intent)
        elif intent.unsettled and intent.state is not IntentState.SUCCEEDED:
            self._report_distrust(saga, intent)

        if self._logs_debug():
            self._log.debug(
                names.INTENT_MOVED,
                saga_id=saga.id,
                step=intent.step,
                direction=intent.direction.value,
                state=intent.state.value,
                attempt=intent.attempt,
                status_code=intent.last_code,
            )

    def _report_distrust(self, saga: Saga, intent: Intent) -> None:
        if is_distrusted(saga.plan, intent) and self._is_first_in_a_minute(f"distrusted {intent.method}"):
            error = explained_error(saga.plan, intent)
            self._log.warning(names.REJECTION_DISTRUSTED, **_saga_fields(saga), step=intent.step, error=error)

    def _report_lost_fields(self, saga: Saga, compensation: Intent) -> None:
        action = saga.intent(compensation.step, Direction.ACTION)
        if action and (fields := lost_fields(saga.plan.by_name[action.step], action)):
            self._log.warning(
                names.RESPONSE_NOT_RECOVERED,
                **_saga_fields(saga),
                step=action.step,
                method=compensation.method,
                fields=", ".join(fields),
                repair=_CHECK_UNDO,
            )

    def attempt_ended(self, saga: Saga, intent: Intent, attempt: Attempt, ended_time: Instant) -> None:
        """Log nothing: `intent_moved` covers it."""

    def dead_letter_opened(self, saga: Saga, letter: DeadLetter) -> None:
        cause = cause_name(letter.reason.value, letter.error_reason)
        direction = letter.direction.value if letter.direction else ""
        self._log.warning(
            names.DEAD_LETTER_OPENED,
            **_saga_fields(saga),
            dead_letter_id=letter.id,
            step=letter.step or "",
            direction=direction,
            reason=letter.reason.value,
            error=letter.last_error[:TEXT_LIMIT],
            repair=repair_advice(letter.id, cause, self._cli_address, direction),
        )

    def call_not_sent(self, saga: Saga, step: StepName, direction: Direction, answer: AttemptResult) -> None:
        """Warn once a minute per method, however many sagas are waiting. A poll must not use up that warning."""
        method = saga.plan.by_name[step].call(direction).method
        if answer.reason == POLLING or not self._is_first_in_a_minute(method):
            return
        self._log.warning(
            names.CALL_NOT_SENT,
            method=method,
            error=answer.message[:TEXT_LIMIT],
            saga_id=saga.id,
            step=step,
            direction=direction.value,
        )

    def _is_first_in_a_minute(self, subject: str) -> bool:
        now_s = time.monotonic()
        if now_s < self._quiet_until_s.get(subject, now_s):
            return False
        if len(self._quiet_until_s) >= METHODS_REMEMBERED:
            self._quiet_until_s.clear()
        self._quiet_until_s[subject] = now_s + QUIET_S
        return True

    def late_answer(self, saga: Saga) -> None:
        if self._logs_debug():
            self._log.debug(names.LATE_ANSWER, **_saga_fields(saga))

    def signal_ignored(self, saga: Saga, step: StepName) -> None:
        self._log.info(names.SIGNAL_IGNORED, **_saga_fields(saga), step=step)

    def executor_failed(self, saga_id: str, error: BaseException) -> None:
        self._log.error(names.EXECUTOR_FAILED, exc_info=error, saga_id=saga_id)

    def request_refused(self, method: str, reason: str) -> None:
        """Log at debug only, because the client already has the error."""
        if self._logs_debug():
            self._log.debug(names.REQUEST_REFUSED, method=method, reason=reason)

    def saga_unreadable(self, saga_id: str, error: BaseException) -> None:
        self._log.error(names.SAGA_UNREADABLE, saga_id=saga_id, error=str(error)[:TEXT_LIMIT])

    def participant_unreadable(self, participant: str, error: BaseException) -> None:
        self._log.error(names.PARTICIPANT_UNREADABLE, participant=participant, error=str(error)[:TEXT_LIMIT])

    def periods_missed(self, schedule: str, saga_ids: Sequence[str], *, has_key: bool) -> None:
        del has_key
        self._log.warning(
            names.PERIODS_MISSED, schedule=schedule, first=saga_ids[0], last=saga_ids[-1], count=len(saga_ids)
        )

    def schedule_failed(self, schedule_id: str, error: BaseException) -> None:
        self._log.error(names.SCHEDULE_FAILED, schedule=schedule_id, error=str(error)[:TEXT_LIMIT])

    def ledger_unavailable(self, error: BaseException) -> None:
        """Warn once per outage."""
        log = self._log.debug if self._in_outage else self._log.warning
        self._in_outage = True
        log(names.LEDGER_UNAVAILABLE, error=str(error)[:TEXT_LIMIT])

    def sagas_purged(self, count: int) -> None:
        self._log.info(names.SAGAS_PURGED, count=count)

    def sagas_deleted(self, count: int) -> None:
        self._log.info(names.SAGAS_DELETED, count=count)

    def retention_failed(self, error: BaseException) -> None:
        self._log.error(names.RETENTION_FAILED, exc_info=error)

    def participant_announced(self, instance: InstanceRow, services: Sequence[str]) -> None:
        if self._logs_debug():
            self._log.debug(
                names.PARTICIPANT_ANNOUNCED,
                participant=instance.participant,
                instance=instance.instance_id,
                address=instance.address,
            )

    def participant_left(self, participant: str, instance_id: str) -> None:
        if self._logs_debug():
            self._log.debug(names.PARTICIPANT_LEFT, participant=participant, instance=instance_id)

    def ledger_available(self) -> None:
        """Log the end of an outage."""
        if self._in_outage:
            self._in_outage = False
            self._log.info(names.LEDGER_BACK)


def _saga_fields(saga: Saga) -> dict[str, object]:
    return {
        "saga_id": saga.id,
        "definition": saga.plan.name,
        "definition_version": saga.plan.version,
        "state": saga.state.value,
    }


def _outcome_fields(saga: Saga) -> dict[str, object]:
    until = saga.updated_time if saga.ended_time is None else saga.ended_time
    fields: dict[str, object] = {"duration_ms": (until - saga.created_time) // 1_000}
    if saga.failure is not None:
        fields["step"] = saga.failure.step or ""
        fields["reason"] = saga.failure.reason[:TEXT_LIMIT]
    if saga.compensations_owed:
        fields["compensations_owed"] = saga.compensations_owed
    if saga.unproven:
        fields["unproven"] = True
    return fields


def configure(*, level: str, form: str, stream: TextIO | None = None) -> None:
    """Configure logging for the process, libraries included. `form` is "console" or "json"; the default stream is
    stderr.
    """
    out = sys.stderr if stream is None else stream
    lossy = cast("TextIO", _LossyStream(out))
    level_number = logging.getLevelNamesMapping()[level.upper()]
    shared: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        _add_message,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    renderer = _renderer(form, colours=out.isatty())
    structlog.configure(
        processors=[*shared, *renderer],
        wrapper_class=structlog.make_filtering_bound_logger(level_number),
        logger_factory=structlog.WriteLoggerFactory(file=lossy),
        cache_logger_on_first_use=True,
    )

    handler = logging.StreamHandler(lossy)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[*shared, structlog.stdlib.ExtraAdder()],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *renderer],
        )
    )
    # Libraries log at warning or above, because their debug output contains payloads and SQL.
    logging.basicConfig(handlers=[handler], level=max(level_number, logging.WARNING), force=True)


def _add_message(_logger: object, _level: str, fields: EventDict) -> EventDict:
    message = names.MESSAGES.get(str(fields.get("event")))
    if message is not None:
        fields["message"] = message
    return fields


class _LossyStream:
    """A stream that drops what it cannot write, so that a full disk or closed pipe does not fail sagas."""

    def __init__(self, out: TextIO) -> None:
        self._out = out

    def write(self, text: str) -> int:
        with suppress(OSError, ValueError):  # ValueError: the stream is closed
            self._out.write(text)
        return len(text)

    def flush(self) -> None:
        with suppress(OSError, ValueError):
            self._out.flush()


def _renderer(form: str, *, colours: bool) -> list[Processor]:
    if form == "json":
        # Structured tracebacks would show local variables, which hold payloads.
        return [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    return [structlog.dev.ConsoleRenderer(colors=colours, exception_formatter=structlog.dev.plain_traceback)]
