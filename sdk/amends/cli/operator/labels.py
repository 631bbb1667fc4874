"""Words for intents, locks and dead letters, so that the CLI, the console and the timeline agree."""

import json
import re
import time
from contextlib import suppress

from amends._client.polls import is_poll
from amends._protocol.long_steps import STOPPED
from amends._protocol.saga_functions import FUNCTION_SILENT, LAUNCH_STEP, REPLY_INFIX, is_queued_step, signal_of
from amends._text.formats import duration, enum_word, instant
from amends._warnings.repair import LOCK_CHAIN_LIMIT, cause_name, resolution_advice
from amends.cli.operator.diagnosis import attempt_text
from amends.v1.saga_pb2 import (
    DIRECTION_LOOKUP,
    OUTCOME_NOT_SENT,
    OUTCOME_REJECTED,
    OUTCOME_REJECTED_SEALED,
    OUTCOME_SUCCEEDED,
    OUTCOME_WIRING_FAULT,
    Attempt,
    DeadLetter,
    Direction,
    Intent,
    Outcome,
    Saga,
)

MAX_IGNORED_SIGNALS = 10
"""The coordinator stops counting here."""

_JSON_STRING = re.compile(r'"(?P<integer>0|-?[1-9][0-9]{0,19})"(?!:)|"(?:[^"\\]|\\.)*"')
"""It matches every string, so that a match never begins inside one. A key, which a colon follows, is no integer."""

LAUNCH_ADVICE = (
    "fix the cause and retry. Resolving it as happened commits the saga without the function's remaining steps, "
    "and the response becomes its output"
)

_REJECTIONS = (OUTCOME_REJECTED, OUTCOME_REJECTED_SEALED)
_BY_REASON = {"POLLING": "polling", STOPPED: "stopped on request", "AMENDS_SILENT": "missed its heartbeat"}
_RUN_OUTCOMES = {"": "started", FUNCTION_SILENT: "worker stopped responding"}
_OUTCOMES = {OUTCOME_REJECTED_SEALED: "rejected", OUTCOME_WIRING_FAULT: "configuration error"}
_STATE_NOTES = {
    ("sleep", Intent.STATE_SUCCEEDED): "slept",
    ("signal", Intent.STATE_SUCCEEDED): "received",
    ("signal", Intent.STATE_DROPPED): "stopped waiting",
    ("queued signal", Intent.STATE_QUEUED): "not used yet",
    ("queued signal", Intent.STATE_SUCCEEDED): "used later",
    ("queued signal", Intent.STATE_DROPPED): "never used",
    ("reply", Intent.STATE_SUCCEEDED): "sent",
}


def is_launch(call: Intent | DeadLetter) -> bool:
    return call.step == LAUNCH_STEP


def run_error(attempt: Attempt) -> str:
    """Return why a launch's run failed, or "". No other successful attempt has an error reason."""
    return attempt.error_reason if attempt.outcome == OUTCOME_SUCCEEDED else ""


def attempt_has_failed(attempt: Attempt) -> bool:
    has_error = attempt.outcome != OUTCOME_SUCCEEDED or bool(attempt.error_reason)
    return attempt.HasField("end_time") and has_error and not is_poll(attempt) and attempt.error_reason != STOPPED


def is_failing(intent: Intent) -> bool:
    """Whether a call is retried after a failure. A long step that works again has lost its `last_error`."""
    ended = [attempt for attempt in intent.attempts if attempt.HasField("end_time")]
    if intent.state != Intent.STATE_PENDING or not ended or not attempt_has_failed(ended[-1]):
        return False
    # A lookup that has found nothing only waits for its step's `settle_delay`.
    is_answered = intent.direction == DIRECTION_LOOKUP and ended[-1].status_code in ("NOT_FOUND", "OK")
    return not is_answered and bool(intent.last_error or intent.HasField("next_attempt_time"))


def awaits_retry(intent: Intent) -> bool:
    """Whether a failing call is in its backoff, which "Retry now" would end."""
    return is_failing(intent) and intent.HasField("next_attempt_time") and not intent.waits_for


def is_cancelled(intent: Intent, attempt: Attempt) -> bool:
    """Whether a rollback dropped the call during this attempt, which then has no end in the ledger."""
    return intent.state == Intent.STATE_DROPPED and not attempt.HasField("end_time")


def outcome_label(intent: Intent, attempt: Attempt) -> str:
    """Return an attempt's outcome in lower case, or "" if it has none yet."""
    if is_cancelled(intent, attempt):
        return "cancelled"
    if is_launch(intent) and attempt.outcome == OUTCOME_SUCCEEDED:
        return _RUN_OUTCOMES.get(attempt.error_reason, "run failed")
    if attempt.outcome in _OUTCOMES:
        return _OUTCOMES[attempt.outcome]
    return enum_word(Outcome.DESCRIPTOR, attempt.outcome).lower().replace("_", " ") if attempt.outcome else ""


def attempt_label(intent: Intent, attempt: Attempt) -> str:
    """Say what happened to an attempt, such as "timed out". Return "" if it has not ended."""
    if attempt.error_reason in _BY_REASON:
        return _BY_REASON[attempt.error_reason]
    return attempt_text(intent, attempt) or outcome_label(intent, attempt)


def progress_text(intent: Intent) -> str:
    """Return what a long step has last reported, or "". A text loses the quotes of its JSON, but is not escaped."""
    with suppress(ValueError):
        if intent.progress.startswith('"'):
            return str(json.loads(intent.progress))
    return with_plain_integers(intent.progress)


def with_plain_integers(proto_json: str) -> str:
    """Remove the quotes that ProtoJSON puts around an integer. A text of the same digits looks the same in it."""
    return _JSON_STRING.sub(lambda found: found["integer"] or found[0], proto_json)


def step_label(step: str) -> str:
    """Return a step's name, or plain words for a step that amends has added to a saga function."""
    if step == LAUNCH_STEP:
        return "(function)"
    if ".." in step:  # This is the range of a fold, which `--step` takes as it is.
        return step
    if is_queued_step(step):
        return signal_of(step)
    question, _, number = step.rpartition(REPLY_INFIX)
    return f"reply to {question}" if question and number.isdecimal() else step


def is_sleep(intent: Intent) -> bool:
    return intent.HasField("sleep_duration")


def is_wait(intent: Intent) -> bool:
    """Whether it is a sleep, or a saga function's wait for a signal."""
    return role_of(intent) in ("sleep", "signal")


def is_reply(intent: Intent) -> bool:
    return REPLY_INFIX in intent.step and "/AmendsReply" in intent.method


def awaits_child(intent: Intent) -> bool:
    return intent.state == Intent.STATE_WAITING and bool(intent.child_saga_id)


def intent_state(intent: Intent) -> str:
    """Return an intent's state without its prefix, or a more exact word."""
    if intent.state == Intent.STATE_WAITING and is_sleep(intent):
        return "SLEEPING"
    if intent.state == Intent.STATE_REJECTED and not intent.child_saga_id:
        return _failed_state(intent)
    return enum_word(Intent.State.DESCRIPTOR, intent.state)


def _failed_state(intent: Intent) -> str:
    """The ledger calls every action rejected that has failed without an effect, even if no participant has said so."""
    outcomes = [attempt.outcome for attempt in intent.attempts]
    if set(outcomes) <= {OUTCOME_NOT_SENT}:
        return "NOT_SENT"

    # A participant that refuses after part of its work reports an unknown outcome with a reason.
    last = intent.attempts[-1]
    is_late_refusal = last.status_code == "UNKNOWN" and bool(last.error_reason)
    return "REJECTED" if is_late_refusal or last.outcome in _REJECTIONS else "GIVEN_UP"


def role_of(intent: Intent) -> str:
    """Return what an intent is, such as "sleep" or "compensation"."""
    if is_launch(intent):
        return "run"
    if is_sleep(intent):
        return "sleep"
    if signal_of(intent.step):
        return "queued signal" if is_queued_step(intent.step) else "signal"
    return "reply" if is_reply(intent) else enum_word(Direction.DESCRIPTOR, intent.direction).lower()


def state_note(intent: Intent, *, is_rewinding: bool = False) -> str:
    """Return an intent's state in lower case, in words that suit its role. A rewind keeps a function's run parked."""
    if intent.state == Intent.STATE_PARKED:
        return "waits for the undo" if is_rewinding and is_launch(intent) else "needs an operator"
    note = _STATE_NOTES.get((role_of(intent), intent.state))
    return note or intent_state(intent).lower().replace("_", " ")


def due_label(intent: Intent, *, short: bool = False) -> str:
    """Return the words that precede an intent's `next_attempt_time`."""
    if is_sleep(intent):
        return "sleeps until"
    if intent.state == Intent.STATE_WAITING:
        return "signal by" if short else "waits for a signal until"
    return "next" if short else "next attempt at"


def ignored_label(intent: Intent) -> str:
    """Say how many signals a wait has ignored. Return "" if it has ignored none."""
    count = intent.ignored_signal_count
    if not count:
        return ""
    number = "ten or more" if count == MAX_IGNORED_SIGNALS else count
    noun = "signal" if count == 1 else "signals"
    return f"ignored {number} {noun} that did not match until="


def work_label(intent: Intent) -> str:
    """Return the method that an intent calls, its child saga, its signal, or the length of its sleep."""
    if intent.child_saga_id:
        return f"{intent.method}  child {intent.child_saga_id}"
    if is_sleep(intent):
        return f"(a sleep of {duration(intent.sleep_duration.ToMicroseconds())})"
    if role_of(intent) == "signal":
        return f"(a wait for the signal {signal_of(intent.step)})"
    return "" if is_reply(intent) else intent.method


def rerun_label(saga: Saga) -> str:
    """Say what has become of a listed saga's latest rerun. Return "" if it has none."""
    if not saga.rerun_state:
        return ""
    state = enum_word(Saga.State.DESCRIPTOR, saga.rerun_state).lower().replace("_", " ")
    return f"rerun: {state}" if saga.rerun_saga_id else f"rerun of its parent: {state}"


def stop_label(saga: Saga) -> str:
    """Say what will become of a stopped saga. Only one that was restored from a backup outlasts its deadline."""
    if saga.deadline_time.ToNanoseconds() < time.time_ns():
        return "is overdue, and waits for a retry or an abort"
    return f"rolls back at {instant(saga.deadline_time)} unless it is retried"


def awaits_locks(saga: Saga) -> bool:
    return saga.state == Saga.STATE_RUNNING and bool(saga.locks) and not saga.HasField("lock_time")


def unheld_label(saga: Saga) -> str:
    """Describe a lock of this saga that names no holder and no next saga."""
    if saga.HasField("lock_time"):
        return "released"
    return "free" if awaits_locks(saga) else "never taken"


def waiters_label(letter: DeadLetter) -> str:
    """Say how many sagas wait behind a dead letter's saga. Return "" if none does."""
    count = letter.lock_waiter_count
    if not count:
        return ""
    if count == 1:
        return "1 saga waits for its locks"
    or_more = " or more" if count == LOCK_CHAIN_LIMIT else ""
    return f"{count:,}{or_more} sagas wait for its locks"


def letter_cause(letter: DeadLetter) -> str:
    """Return the heading of a dead letter, such as "BUDGET_SPENT"."""
    return cause_name(enum_word(DeadLetter.Reason.DESCRIPTOR, letter.reason), letter.error_reason)


def letter_advice(letter: DeadLetter) -> str:
    """Say how to resolve an open dead letter. Return "" unless its step or cause decides that."""
    if letter.HasField("close_time"):
        return ""
    if is_launch(letter):
        return LAUNCH_ADVICE
    return resolution_advice(letter_cause(letter), enum_word(Direction.DESCRIPTOR, letter.direction))
