"""The step that the running handler serves. It is here because lower layers cannot import `participant`."""

from contextvars import ContextVar
from typing import Any

step_variable: ContextVar[Any] = ContextVar("amends_current_step")
"""The `StepContext` of the running handler."""

step_tasks: ContextVar[Any] = ContextVar("amends_step_tasks", default=None)
"""The `StepTasks` of the running handler. A task that inherits the value counts as work of that step."""
