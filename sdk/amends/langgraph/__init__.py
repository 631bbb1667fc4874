"""LangGraph graphs that roll back. Needs the `langgraph` extra.

`_run` runs a graph, and `_saga` is the saga that its nodes use. `_resumes` checks a start, a resume or an edit first.
`_tasks` follows the running tasks, and `_thread` uses the checkpointer. `_internals` has LangGraph's private names,
and `_self_check` tests them.
"""

from __future__ import annotations

# ruff: noqa: E402 - the extra is checked before its libraries are imported
from amends._process.extras import require_extra

require_extra("langgraph")

from amends.langgraph._run import GraphRun, run_graph
from amends.langgraph._saga import current_saga, current_sync_saga
from amends.langgraph._thread import GraphRunError

__all__ = ["GraphRun", "GraphRunError", "current_saga", "current_sync_saga", "run_graph"]


def __dir__() -> list[str]:
    return __all__
