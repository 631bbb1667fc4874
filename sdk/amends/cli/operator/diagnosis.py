"""Says why an attempt has failed and why a saga needs a check, for the CLI and the console."""

import re
from collections.abc import Sequence

from amends.v1.saga_pb2 import (
    OUTCOME_NOT_SENT,
    OUTCOME_SUCCEEDED,
    OUTCOME_UNKNOWN,
    OUTCOME_UNSPECIFIED,
    Attempt,
    Intent,
    Outcome,
    Saga,
)

_BY_STATUS = {
    (OUTCOME_UNKNOWN, "UNKNOWN"): "raised an error",
    (OUTCOME_UNKNOWN, "DEADLINE_EXCEEDED"): "timed out",
    (OUTCOME_UNKNOWN, "UNAVAILABLE"): "unavailable",
    (OUTCOME_UNKNOWN, "CANCELLED"): "cancelled",
    (OUTCOME_UNKNOWN, "ABORTED"): "blocked by another call",
    (OUTCOME_UNKNOWN, "OK"): "unusable response",
    (OUTCOME_UNKNOWN, ""): "no answer",
    (OUTCOME_NOT_SENT, "UNAVAILABLE"): "asked to try later",
    (OUTCOME_NOT_SENT, ""): "not sent",
}
_HTTP_REQUEST = r"[A-Z]+ https?://\S+(?: \(.*?\))?"
_BY_ERROR = {
    r"the handler of \S+ raised (\w{1,40})\b": r"raised \1",
    r"no connection to ": "could not connect",
    rf"{_HTTP_REQUEST} was not sent: Connect": "could not connect",
    rf"{_HTTP_REQUEST} returned (\d{{3}})": r"got HTTP \1",
    rf"{_HTTP_REQUEST} may have run: (\w+Timeout|no complete response)": "timed out",
}
"""How the SDK's and the coordinator's own errors begin."""

_SIGNAL_LOST = (
    "A sender was told that its signal was accepted, but the function ended without taking it. Or another saga held"
    " the key with which it tried to wait, so its signal may be in that saga or among the kept ones. Check what the"
    " signal asked for, such as a payment to refund."
)
_UNRECORDED = (
    "The outcome rests on an assumption that no participant confirmed. Check that each step took effect as often as"
    " reported, and begin with those that have failed attempts."
)


def attempt_text(intent: Intent, attempt: Attempt) -> str:
    """Say what happened to an attempt whose outcome is unknown or which did not run. Return "" for any other."""
    if attempt.outcome not in (OUTCOME_UNKNOWN, OUTCOME_NOT_SENT) or intent.child_saga_id or not intent.method:
        return ""

    # The ledger keeps the status code of each attempt, but only the text of the latest error.
    later = (other for other in intent.attempts if other.number > attempt.number)
    is_latest = all(other.outcome in (OUTCOME_UNSPECIFIED, OUTCOME_SUCCEEDED) for other in later)
    return failure_text(attempt.outcome, attempt.status_code, intent.last_error if is_latest else "")


def failure_text(outcome: Outcome.ValueType, status_code: str, error: str) -> str:
    for pattern, text in _BY_ERROR.items():
        if match := re.match(pattern, error):
            return match.expand(text)
    return _BY_STATUS.get((outcome, status_code), "returned an error")


def unproven_title(steps: Sequence[str]) -> str:
    noun = "step" if len(steps) == 1 else "steps"
    return f"unproven at {noun} {', '.join(steps)}" if steps else "unproven"


def assumptions(saga: Saga) -> list[tuple[str, str]]:
    """Return a title and a text for each assumption, and for a lost signal."""
    notes = [(unproven_title(assumption.steps), assumption.description) for assumption in saga.assumptions]
    if saga.unproven and not notes:  # An early release stored only the mark.
        notes.append(("unproven", _UNRECORDED))
    if saga.signal_lost:
        notes.append(("signal lost", _SIGNAL_LOST))
    return notes
