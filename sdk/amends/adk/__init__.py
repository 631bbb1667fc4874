"""Google ADK agent pipelines that roll back. Needs the `adk` extra."""

from __future__ import annotations

from importlib.util import find_spec

if find_spec("google.adk") is None:
    raise ModuleNotFoundError(
        'amends.adk needs google-adk. In a checkout, run: pip install ".[adk]"', name="google.adk"
    )

from amends.adk._actions.stage import saga_stage
from amends.adk._actions.tool import saga_tool
from amends.adk._run import NotInSagaError, current_saga
from amends.adk._sequence import SagaSequence

__all__ = ["NotInSagaError", "SagaSequence", "current_saga", "saga_stage", "saga_tool"]
