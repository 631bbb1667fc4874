"""Google ADK agent pipelines that roll back. Needs the `adk` extra.

The private parts import only downwards in this list:

* `_sequence`: `SagaSequence`, which opens and ends the saga. Start reading here.
* `_pipeline` runs the agents inside it. `_callers` infers which saga the code above it means.
* `_repairs`: ADK's resumes and hidden failures.
* `_actions`: `saga_stage`, `saga_tool` and approvals.
* `_stale_input`: keeps an earlier order's state from the steps.
* `_replay`: gives restarted code its finished turns again.
* `_run`: what a sequence shares with its agents and tools.
* `_caller_state`: the state that each saga began with.
* `_restarts`: infers what restarted code has repeated or skipped.
* `_self_check`: tests `_internals` against the installed ADK.
* `_records`: session events, step names and stored responses.
* `_payloads`: JSON for models, and secrets.
* `_internals`: private ADK names, patches of ADK and matched ADK texts.
"""

from __future__ import annotations

from importlib.util import find_spec

if find_spec("google.adk") is None:
    raise ModuleNotFoundError(
        "amends.adk needs google-adk. Add the extra to your install command: amends[adk]", name="google.adk"
    )

from amends.adk._actions.stage import saga_stage
from amends.adk._actions.tool import saga_tool
from amends.adk._run import NotInSagaError, current_saga
from amends.adk._sequence import SagaSequence

__all__ = ["NotInSagaError", "SagaSequence", "current_saga", "saga_stage", "saga_tool"]


def __dir__() -> list[str]:
    return __all__
