"""Answers that no participant gave: what a coordinator hears when a fault stands between the two."""

from __future__ import annotations

from dataclasses import replace

from amends_coordinator.bootstrap import Answer, Outcome

_GARBAGE = "the response's bytes don't parse as the method's response type"


def _lost(message: str, *, code: str = "UNAVAILABLE") -> Answer:
    return Answer(outcome=Outcome.UNKNOWN, status_code=code, message=message)


def _not_sent(message: str) -> Answer:
    return Answer(outcome=Outcome.NOT_SENT, message=message)


def _refused(message: str, *, sealed: bool) -> Answer:
    outcome = Outcome.REJECTED_SEALED if sealed else Outcome.REJECTED
    return Answer(
        outcome=outcome, status_code="FAILED_PRECONDITION", message=message, reason="FAULT_MATRIX", sealed=sealed
    )


def _garbage() -> Answer:
    return Answer(outcome=Outcome.UNKNOWN, status_code="OK", message=_GARBAGE)


def _with_abort(answer: Answer, reason: str) -> Answer:
    """Add a soft abort to an answer. Only a success can carry one."""
    return replace(answer, abort_reason=reason) if answer.outcome is Outcome.SUCCEEDED else answer
