"""Sends a warning about a step's code to the participant's log, or to the rehearsal that runs the step."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

log = logging.getLogger("amends.participant")

step_variable: ContextVar[Any] = ContextVar("amends_current_step")
"""The `StepContext` of the running handler. It is here because lower layers cannot import `participant`."""

rehearsal_warn: ContextVar[Callable[[str], None] | None] = ContextVar("amends_rehearsal_warn", default=None)


def current_warn() -> Callable[[str], None] | None:
    """Return a function that warns on behalf of the current step, even after its end. Outside a step, return None."""
    step = step_variable.get(None)
    return None if step is None else warn_for(step)


def warn_for(step: Any) -> Callable[[str], None]:
    """Return a function that warns on behalf of a `StepContext`."""
    return rehearsal_warn.get() or (lambda text: log.warning("%s (saga %s)", text, step.saga_id))


def warn_in_step(text: str) -> None:
    """Warn of a likely mistake. A fault matrix merges equal texts, so `text` must not have an id."""
    if warn := current_warn():
        warn(text)
