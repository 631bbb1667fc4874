"""The step that the running handler serves. It is here because lower layers cannot import `participant`."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

step_variable: ContextVar[Any] = ContextVar("amends_current_step")
"""The `StepContext` of the running handler."""
