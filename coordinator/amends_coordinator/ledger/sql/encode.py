"""Converts core values to rows; `decode` is the inverse.

A row is a tuple in the order of one of the column lists below. This code runs for every step, so it is written out.
"""

from __future__ import annotations

import json
import re
from json.encoder import encode_basestring_ascii as quoted
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from amends_coordinator.core.model.saga import (
    NONE_LEFT_OUT,
    Attempt,
    DeadLetter,
    IndexedDeadLetters,
    IndexedIntents,
    Intent,
    Saga,
)
from amends_coordinator.core.model.states import IntentState, SagaState
from amends_coordinator.ledger.sql.instants import instant_to_text
from amends_coordinator.ports.ledger.waiting import to_column

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from amends_coordinator.core.model.ids import Instant, Metadata, SagaId
    from amends_coordinator.ports.ledger import NewSaga, Write

    EncodeInstant = Callable[[Instant | None], object]
    Row = tuple[object, ...]
    ExpectedVersion = tuple[str, int, str]  # A saga's id, with the version and owner that a decision expects.
    ActualVersion = tuple[int, str | None, str]  # The actual version, owner and written_by.

SAGA_CHANGES = (
    "state", "version", "written_by", "due_time", "point_of_no_return_passed", "abort_requested", "unproven",
    "attention_required", "compensations_owed", "output", "failure_step", "failure_reason", "failure_code",
    "failure_message", "failure_time", "updated_time", "progress_time", "ended_time", "deadline_time",
    "goes_first", "waits_for", "client_session", "failure_metadata", "format", "links",
)  # fmt: skip
"""The saga columns that decisions can change."""

SAGA_PROGRESS = ("version", "written_by", "due_time", "waits_for", "updated_time", "progress_time")
"""The saga columns that every decision changes. Most decisions change no others."""

SAGA_COLUMNS = (
    *SAGA_CHANGES, "id", "owner", "definition_name", "definition_version", "input", "created_time", "traceparent",
    "tracestate", "baggage", "call_metadata", "start_token", "input_hash", "input_hash_recipe",
)  # fmt: skip

INTENT_KEY = ("saga_id", "step", "direction")
INTENT_CHANGES = (
    "participant", "state", "attempt", "attempts", "attempts_left_out", "next_attempt_time", "unsettled", "refusals",
    "spent_us", "unsent_us", "request", "response", "last_error", "last_code", "key_forced", "resolution",
    "resolved_by", "error_metadata", "spent_attempts", "updated_time",
)  # fmt: skip
INTENT_COLUMNS = (*INTENT_KEY, "position", "method", *INTENT_CHANGES[:-1], "created_time", INTENT_CHANGES[-1])

ANNOUNCED_COLUMNS = (
    *INTENT_KEY, "position", "method", "participant", "attempts", "request", "created_time", "updated_time",
)  # fmt: skip
ANNOUNCED_CONSTANTS = {
    "state": "'PENDING'", "attempt": "1", "attempts_left_out": "'{}'", "next_attempt_time": "NULL",
    "unsettled": "false", "refusals": "0", "spent_us": "0", "unsent_us": "0", "response": "NULL", "last_error": "''",
    "last_code": "''", "key_forced": "false", "resolution": "NULL", "resolved_by": "NULL",
    "error_metadata": "''", "spent_attempts": "0",
}  # fmt: skip
"""The SQL literals for the other columns of a new intent."""

SETTLED_CHANGES = ("state", "attempts", "spent_us", "response", "last_code", "updated_time")
"""The intent columns that the response to a first attempt usually changes."""

DEAD_LETTER_CHANGES = ("last_error", "closed_time")
DEAD_LETTER_COLUMNS = (
    "id",
    "saga_id",
    "position",
    "step",
    "direction",
    "reason",
    "opened_time",
    "report",
    "error_reason",
    *DEAD_LETTER_CHANGES,
)

STEP_COLUMNS = (
    "saga_id", "step", "position", "role", "template", "settled", "effect_timeout_us", "request",
    "compensation_request", "lookup_request", "traceparent",
)  # fmt: skip

LABEL_COLUMNS = ("saga_id", "key", "value", "created_time")

PARTICIPANT_COLUMNS = ("saga_id", "participant", "created_time")

_UNSTORABLE = re.compile("[\0\ud800-\udfff]")


def clean(text: str) -> str:
    """Replace NUL and lone surrogates, which databases reject, with U+FFFD."""
    if not text or (text.isascii() and "\0" not in text):
        return text
    return _UNSTORABLE.sub("\ufffd", text)


def saga_update(write: Write, written_by: str, instant: EncodeInstant) -> Row:
    """The values of `SAGA_CHANGES`, then the id."""
    return (*_saga_changes(write, write.seen_version + 1, written_by, instant), write.saga.id)


_non_progress_fields = attrgetter(
    "state", "point_of_no_return_passed", "abort_requested", "unproven", "attention_required", "compensations_owed",
    "output", "failure", "ended_time", "deadline_time", "client", "format", "links",
)  # fmt: skip


def progress_only(before: Saga, after: Saga) -> bool:
    """Return whether a decision changes only the `SAGA_PROGRESS` columns."""
    unchanged: bool = _non_progress_fields(before) == _non_progress_fields(after)
    return unchanged


def saga_progress(write: Write, written_by: str, instant: EncodeInstant) -> Row:
    """The values of `SAGA_PROGRESS`, then the id."""
    saga = write.saga
    return (
        write.seen_version + 1,
        written_by,
        instant(saga.due_time),
        clean(to_column(write.waits_for)),
        instant(saga.updated_time),
        instant(saga.progress_time),
        saga.id,
    )


def saga_insert(new: NewSaga, written_by: str, instant: EncodeInstant) -> Row:
    """The values of `SAGA_COLUMNS`."""
    saga = new.saga
    return (
        *_saga_changes(new, 1, written_by, instant),
        saga.id,
        new.owner,
        saga.plan.name,
        saga.plan.version,
        saga.input,
        instant(saga.created_time),
        clean(saga.traceparent),
        clean(saga.tracestate),
        clean(saga.baggage),
        _metadata_to_json(saga.metadata),
        new.start_token,
        new.input_hash,
        new.input_hash_recipe,
    )


def _saga_changes(content: NewSaga | Write, version: int, written_by: str, instant: EncodeInstant) -> Row:
    saga = content.saga
    failure = saga.failure
    return (
        str(saga.state),
        version,
        written_by,
        instant(saga.due_time),
        saga.point_of_no_return_passed,
        saga.abort_requested,
        saga.unproven,
        saga.attention_required,
        saga.compensations_owed,
        saga.output,
        None if failure is None else failure.step,
        "" if failure is None else clean(failure.reason),
        "" if failure is None else clean(failure.status_code),
        "" if failure is None else clean(failure.message),
        None if failure is None else instant(failure.time),
        instant(saga.updated_time),
        instant(saga.progress_time),
        instant(saga.ended_time),
        instant(saga.deadline_time),
        saga.state is not SagaState.RUNNING,
        clean(to_column(content.waits_for)),
        None if saga.client is None else msgspec.json.encode(saga.client).decode(),
        "" if failure is None else _metadata_to_json(failure.metadata),
        saga.format,
        None if saga.links is None else msgspec.json.encode(saga.links).decode(),
    )


class IntentRows(NamedTuple):
    """Rows of intents, each in one of three forms."""

    whole: Sequence[Row]
    """The values of `INTENT_COLUMNS`."""
    announced: Sequence[Row] = ()
    """New intents: the values of `ANNOUNCED_COLUMNS`."""
    settled: Sequence[Row] = ()
    """Stored intents with no other change: the values of `SETTLED_CHANGES`, then of `INTENT_KEY`."""


def intents(
    saga: Saga, chosen: Sequence[Intent], instant: EncodeInstant, *, stored: Sequence[Intent] | None = None
) -> IntentRows:
    """Encode the `chosen` intents. If the `stored` intents are unknown, every row is written in full."""
    position_of = IndexedIntents.of(saga.intents).by_key.position
    if stored is None:
        return IntentRows([_intent(saga.id, position_of(intent.key), intent, instant) for intent in chosen])
    whole: list[Row] = []
    announced: list[Row] = []
    settled: list[Row] = []
    find_stored = IndexedIntents.of(stored).by_key.find
    for intent in chosen:
        key = intent.step, intent.direction
        before = find_stored(key)
        if before is None and _outcome_fields(intent) == _INITIAL_OUTCOME:
            announced.append(_announced(saga.id, position_of(key), intent, instant))
        elif before is not None and _non_response_fields(before) == _non_response_fields(intent):
            settled.append(_settled(saga.id, intent, instant))
        else:
            whole.append(_intent(saga.id, position_of(key), intent, instant))
    return IntentRows(whole, announced, settled)


_non_response_fields = attrgetter(
    "participant", "attempt", "attempts_left_out", "next_attempt_time", "unsettled", "refusals", "unsent_us", "request",
    "last_error", "key_forced", "resolution", "resolved_by", "error_metadata", "spent_attempts",
)  # fmt: skip
_outcome_fields = attrgetter(
    "state", "attempt", "attempts_left_out", "next_attempt_time", "unsettled", "refusals", "spent_us", "unsent_us",
    "response", "last_error", "last_code", "key_forced", "resolution", "resolved_by",
    "error_metadata", "spent_attempts",
)  # fmt: skip
_INITIAL_OUTCOME = (
    IntentState.PENDING, 1, NONE_LEFT_OUT, None, False, 0, 0, 0, None, "", "", False, None, "", (), 0,
)  # fmt: skip


def _announced(saga_id: SagaId, position: int, intent: Intent, instant: EncodeInstant) -> Row:
    return (
        saga_id,
        intent.step,
        str(intent.direction),
        position,
        intent.method,
        intent.participant,
        attempts_to_json(intent.attempts),
        intent.request,
        instant(intent.created_time),
        instant(intent.updated_time),
    )


def _settled(saga_id: SagaId, intent: Intent, instant: EncodeInstant) -> Row:
    return (
        str(intent.state),
        attempts_to_json(intent.attempts),
        intent.spent_us,
        intent.response,
        clean(intent.last_code),
        instant(intent.updated_time),
        saga_id,
        intent.step,
        str(intent.direction),
    )


def _intent(saga_id: SagaId, position: int, intent: Intent, instant: EncodeInstant) -> Row:
    return (
        saga_id,
        intent.step,
        str(intent.direction),
        position,
        intent.method,
        intent.participant,
        str(intent.state),
        intent.attempt,
        attempts_to_json(intent.attempts),
        _counts_to_json(intent.attempts_left_out),
        instant(intent.next_attempt_time),
        intent.unsettled,
        intent.refusals,
        intent.spent_us,
        intent.unsent_us,
        intent.request,
        intent.response,
        clean(intent.last_error),
        clean(intent.last_code),
        intent.key_forced,
        None if intent.resolution is None else str(intent.resolution),
        clean(intent.resolved_by) or None,
        _metadata_to_json(intent.error_metadata),
        intent.spent_attempts,
        instant(intent.created_time),
        instant(intent.updated_time),
    )


def dead_letters(saga: Saga, chosen: Sequence[DeadLetter], instant: EncodeInstant) -> list[Row]:
    """Return a row of `DEAD_LETTER_COLUMNS` for each chosen dead letter."""
    if not chosen:
        return []
    position_of = IndexedDeadLetters.of(saga.dead_letters).by_key.position
    return [
        (
            letter.id,
            saga.id,
            position_of(letter.id),
            letter.step,
            None if letter.direction is None else str(letter.direction),
            str(letter.reason),
            instant(letter.opened_time),
            letter.report,
            clean(letter.error_reason),
            clean(letter.last_error),
            instant(letter.closed_time),
        )
        for letter in chosen
    ]


def steps(write: Write) -> list[Row]:
    """A row of `STEP_COLUMNS` for each added step."""
    return [
        (
            write.saga.id,
            step.name,
            step.position,
            str(step.role),
            step.template.version,
            " ".join(step.settled),
            step.effect_timeout_us,
            step.request,
            step.compensation_request,
            step.lookup_request,
            step.traceparent,
        )
        for step in write.steps
    ]


def called_participants(write: Write, instant: EncodeInstant) -> list[Row]:
    """A row of `PARTICIPANT_COLUMNS` for each participant that a client-driven saga is about to call."""
    return [(write.saga.id, name, instant(write.saga.created_time)) for name in write.client_participants]


def labels(saga: Saga, instant: EncodeInstant) -> list[Row]:
    """A row of `LABEL_COLUMNS` for each label."""
    if not saga.labels:
        return []
    created_time = instant(saga.created_time)
    return [(saga.id, clean(key), clean(value), created_time) for key, value in saga.labels.items()]


def participants(new: NewSaga, instant: EncodeInstant) -> list[Row]:
    """A row of `PARTICIPANT_COLUMNS` for each participant that the input chose."""
    if not new.participants:
        return []
    created_time = instant(new.saga.created_time)
    return [(new.saga.id, name, created_time) for name in dict.fromkeys(new.participants)]


def attempts_to_json(attempts: Sequence[Attempt]) -> str:
    """Format attempts as JSON directly, because `json.dumps` takes four times as long."""
    if len(attempts) == 1:
        return f"[{_attempt(attempts[0])}]"
    return f"[{','.join(map(_attempt, attempts))}]"


def _attempt(attempt: Attempt) -> str:
    start = f'{{"number":{attempt.number},"node":{quoted(attempt.node)},"start":"{instant_to_text(attempt.start_time)}"'
    if attempt.announcement:
        start += f',"announcement":{quoted(attempt.announcement)}'
    if attempt.barrier_missing:
        start += ',"barrier_missing":true'
    if attempt.restored:
        start += ',"restored":true'
    if attempt.instances:
        start += f',"instances":[{",".join(map(quoted, attempt.instances))}]'
    if attempt.child_id:
        start += f',"child_id":{quoted(attempt.child_id)}'
    if attempt.end_time is None:
        return start + "}"
    end = f'{start},"end":"{instant_to_text(attempt.end_time)}","code":{quoted(clean(attempt.status_code))}'
    if attempt.reason:
        end += f',"reason":{quoted(clean(attempt.reason))}'
    return end + "}" if attempt.outcome is None else f'{end},"outcome":"{attempt.outcome!s}"}}'


def _counts_to_json(counts: Mapping[str, int]) -> str:
    return json.dumps(dict(counts), separators=(",", ":")) if counts else "{}"


def _metadata_to_json(metadata: Metadata) -> str:
    return json.dumps(dict(metadata), separators=(",", ":")) if metadata else ""
